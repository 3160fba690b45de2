"""Lets SGLang take versions from serry.weights, as the handler "serry" of its route /plugin_weight_update.

The tokenizer manager has all ranks fetch a version while they go on serving. It then pauses them for the switch, which all ranks of an
instance make or none. Under elastic expert parallelism, a recovered rank and reloaded experts get the group's weights, and not the
checkpoint's.
"""
