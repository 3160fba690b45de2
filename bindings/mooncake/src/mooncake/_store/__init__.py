"""The parts of mooncake.store."""
