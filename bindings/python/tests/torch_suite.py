"""torch's own tests of a backend, from the installed wheel, run by our processes.

They are the methods of torch.testing._internal.distributed.distributed_test.DistributedTest._DistTestBase. What decides there
whether a backend gets a test compares its name with "gloo", "mpi" and "nccl". Here torch_tests.toml decides, and what is patched
is only such comparisons: never what a test does. One expectation is widened, as in later versions of torch: see run.
"""

import os
import pathlib
import pickle
import tempfile

MODULE = "torch.testing._internal.distributed.distributed_test"


class Named(str):
    """The backend's name, which is also equal to "gloo", by which torch and its tests choose what they do on the CPU, and to "custom", as
    torch's C++ calls every backend but its own."""

    __hash__ = str.__hash__

    def __eq__(self, other):
        return other in ("gloo", "custom") or str.__eq__(self, other)

    def __ne__(self, other):
        return not self == other


def load():
    """torch's module, imported as for gloo, without the gates that are more than an attribute of the test."""
    import importlib
    from unittest import mock

    os.environ.setdefault("BACKEND", "gloo")
    os.environ.setdefault("WORLD_SIZE", "4")
    from torch.testing._internal import common_distributed

    with mock.patch.object(common_distributed, "skip_if_small_worldsize", lambda f: f), \
         mock.patch("unittest.skipIf", lambda condition, reason: lambda f: f), \
         mock.patch("unittest.skip", lambda reason: lambda f: f):
        return importlib.import_module(MODULE)


def names(_rank):
    """Every test that this torch has, sorted."""
    return sorted(n for n in dir(load().DistributedTest._DistTestBase) if n.startswith("test_"))


def run(rank, name, folder):
    """Runs one of them as rank, in the default group. The answer is "" or why it has skipped itself."""
    import unittest

    module = load()
    import torch.distributed as dist
    from torch.testing._internal import common_distributed, common_utils

    get_backend = dist.get_backend
    module.BACKEND = Named(get_backend())
    dist.get_backend = dist.distributed_c10d.get_backend = lambda group=None: Named(get_backend(group))
    os.environ.update(BACKEND=module.BACKEND, TEMP_DIR=folder, MASTER_ADDR="localhost")
    module.INIT_METHOD = f"file://{folder}/again"  # for tests that destroy the default group and make it anew

    class Suite(module.TestDistBackend, module.DistributedTest._DistTestBase):
        def _barrier(self, wait_for=None, timeout=0):
            module.Barrier.sync(wait_for, max(timeout, 120))  # torch's default is too short for a busy machine

    test = Suite(name)
    test.rank, test.file_name = rank, f"{folder}/file"
    common_utils.set_rng_seed(1234)  # torch's default, which 2.9 does not supply
    test._barrier()
    try:
        getattr(test, name)()
    except unittest.SkipTest as e:
        return str(e)
    except SystemExit as e:
        return next(s.message for s in common_distributed.TEST_SKIPS.values() if s.exit_code == e.code)
    except pickle.PicklingError as e:
        # The last statement of these tests pickles a local class, which must fail. Python 3.14
        # raises PicklingError there. torch 2.15 accepts that, and 2.13 only AttributeError.
        if "_test_gather_object.<locals>.Bar" not in str(e):
            raise
    test._barrier()
    return ""


def prepare(folder):
    """What the tests expect in the folder that their ranks share."""
    for name in "barrier", "test_dir":
        pathlib.Path(folder, name).mkdir()
