"""What the tests need in order to run with older versions of torch too (scripts/torches.py)."""

import inspect

import pytest
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional

needs_shrink_group = pytest.mark.skipif(not hasattr(dist, "shrink_group"), reason="this torch has no shrink_group")
needs_list_keys = pytest.mark.skipif(not hasattr(dist.TCPStore, "list_keys"), reason="this torch cannot list a store's keys")
needs_sort_ranks = pytest.mark.skipif("sort_ranks" not in inspect.signature(dist.new_group).parameters, reason="this torch sorts all ranks")


def add_present_names():
    """Gives renamed collectives their present names too."""
    for module, present, old in [
        (dist, "all_gather_single", "all_gather_into_tensor"),
        (dist, "reduce_scatter_single", "reduce_scatter_tensor"),
        (functional, "all_gather_single", "all_gather_tensor"),
        (functional, "reduce_scatter_single", "reduce_scatter_tensor"),
    ]:
        if not hasattr(module, present):
            setattr(module, present, getattr(module, old))
