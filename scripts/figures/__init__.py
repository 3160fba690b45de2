"""The manual's figures: how each is measured, its result file, and the tables that show it."""
