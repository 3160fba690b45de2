"""The events, in the module where DeepEP has them."""

from serry.ep._kernels import EventHandle, EventOverlap

__all__ = ["EventHandle", "EventOverlap"]
