"""Streams of real vLLM and SGLang survive a kill of their instance. make test-engines runs this file."""

import pytest
from kills import REQUESTS, Fleet

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=["vllm", "sglang"])
def fleet(request, tmp_path_factory):
    with Fleet(request.param, tmp_path_factory.mktemp(request.param)) as made:
        yield made.start()


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_stream_survives(fleet, kind):
    fleet.check(kind)
