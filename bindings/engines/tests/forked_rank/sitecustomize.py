"""With this folder on PYTHONPATH, a rank of serry-vllm serve forks its engine core and its worker."""

import atexit
import gc
import importlib.machinery
import importlib.util
import multiprocessing.util
import os
import sys
import threading


def start_heartbeat(_):
    """The plugin does this when a new process loads it, which a forked one does not."""
    if multiprocessing.current_process().name.startswith("EngineCore"):
        from serry_vllm import _process, _state

        files = _state.Settings.inherited().files
        threading.Thread(target=_process._beat_forever, args=(files,), daemon=True).start()


def resume_collection():
    if not gc.isenabled():
        gc.freeze()  # or each child's first collection would copy all pages
        gc.enable()


if {"serry_vllm._rank", "serry_vllm._check"} & set(sys.orig_argv):
    gc.disable()  # it slows the imports, which leave little garbage
    atexit.register(gc.freeze)  # Python would collect at its exit
    os.register_at_fork(before=resume_collection)

if "serry_vllm._rank" in sys.orig_argv:
    context = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda *_: context
    multiprocessing.util.register_after_fork(context, start_heartbeat)

# Python imports only the first module of this name, and the test may have another.
sys.path.remove(os.path.dirname(__file__))
if spec := importlib.machinery.PathFinder.find_spec("sitecustomize"):
    spec.loader.exec_module(importlib.util.module_from_spec(spec))
