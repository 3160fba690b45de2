"""The end of a process that is still in a world: it leaves in order, unless it ends because of an exception."""

from __future__ import annotations

import atexit
import multiprocessing
import multiprocessing.util
import os
import sys
import threading
import traceback
import weakref
from types import FrameType
from typing import Any

#: Seconds that an exiting process waits for the other ranks to receive what they need from it.
_LEAVE_TIMEOUT = 5.0

#: Objects with worlds that the adapter does not know. Their method leave is called at an orderly end.
leavers: weakref.WeakSet[Any] = weakref.WeakSet()


def install(native: Any) -> None:
    """Arranges for this process to end its memberships while torch is still intact, because the adapter's threads hold tensors."""
    pid = os.getpid()
    bootstrap = _multiprocessing_bootstrap()

    def end() -> None:
        if os.getpid() != pid:
            return
        if failure := _failure(bootstrap):
            native.abort_all(failure)
        else:
            for leaver in list(leavers):
                leaver.leave()
        native.leave_all(_LEAVE_TIMEOUT)

    def end_child() -> None:
        if not _failure(bootstrap):
            threading._shutdown()  # type: ignore[attr-defined]  # multiprocessing joins the threads only after this finalizer
        end()

    atexit.register(end)
    if multiprocessing.parent_process() is not None:  # a forked child ends with os._exit, which skips atexit
        multiprocessing.util.Finalize(None, end_child, exitpriority=-1000)


def _multiprocessing_bootstrap() -> FrameType | None:
    """Returns the frame in which multiprocessing runs this process's target. It catches the target's exception."""
    main = sys._current_frames().get(threading.main_thread().ident or 0)
    code = multiprocessing.process.BaseProcess._bootstrap.__code__  # type: ignore[attr-defined]
    try:
        return next((frame for frame, _ in traceback.walk_stack(main) if frame.f_code is code), None)
    finally:
        del main  # it is this frame, and the cycle would keep the callers' variables alive


def _failure(bootstrap: FrameType | None) -> str:
    """Returns why this process has failed, or an empty string if it ends normally."""
    error = sys.exception() if bootstrap else None
    if error is None and not hasattr(sys, "ps1"):  # an interactive session goes on after an exception
        error = getattr(sys, "last_value", None)
    if error is not None and not (isinstance(error, SystemExit) and not error.code):
        return f"the process ended with an uncaught {type(error).__name__}"
    if bootstrap and bootstrap.f_locals.get("exitcode"):  # newer versions of Python run finalizers after catching the exception
        return "the process ended with an error"
    return ""
