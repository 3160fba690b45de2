"""examples/torch/elastic_experts.py, which checks its own outputs, with experts that raise."""

import runpy
import sys

import loopback
import pytest
import ranks
from test_ep_repair import EXAMPLE

pytestmark = pytest.mark.serry


def example(rank):
    """Rank 1 has a bad batch in step 3, and the experts of rank 0 break in step 6."""
    import torch

    main = runpy.run_path(str(EXAMPLE))["main"]
    scope, randn, batches = main.__globals__, torch.randn, []
    healthy = scope["ffn"]

    def draw(*shape, **options):
        x = randn(*shape, **options)
        if not options:  # the weights have a generator
            if rank == 1 and len(batches) == 3:
                x[0, -1] = 1e9
            batches.append(x)
        return x

    def ffn(up, down, rows):
        if (rows > 1e8).any() or rank == 0 and len(batches) > 6:
            raise torch.OutOfMemoryError("injected")
        return healthy(up, down, rows)

    scope["ffn"], torch.randn, sys.argv = ffn, draw, [str(EXAMPLE), "--steps", "12"]
    if rank:
        main()
    else:
        with pytest.raises(SystemExit, match="injected"):
            main()


def test_a_bad_batch_and_broken_experts():
    env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(loopback.free_port())}
    with ranks.Ranks(example, 3, group=False, timeout=240, env=env) as job:
        job.results()
        assert [job.output(rank).count("the experts failed") for rank in range(3)] == [0, 1, 0]
        assert "2 ranks" in job.output(2) and "failed the step" not in job.output(2)
