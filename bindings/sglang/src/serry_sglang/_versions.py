"""Where the weights of this process's scheduler came from."""

from _serry_plugin.versions import Weights

WEIGHTS = Weights()
"""Streams are compared by it. An update through serry.weights sets its job and contents after the switch."""
