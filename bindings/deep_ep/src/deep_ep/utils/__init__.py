"""The events. DeepEP's helpers for its tests and benchmarks are not provided."""

from .event import EventHandle, EventOverlap

__all__ = ["EventHandle", "EventOverlap"]
