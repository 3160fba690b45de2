"""The buffers, in the modules where DeepEP has them."""
