"""Prefill/decode disaggregation between two elastic groups of unmodified SGLang, behind serry proxy."""

import time

import groups
import pytest
from groups import PROMPTS, Group
from pools import request
from sglang_servers import PORTS, ask

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The groups by their role, the proxy's port, and its answers before any loss."""
    with groups.new_cluster(tmp_path_factory.mktemp("pairs")) as cluster:
        bootstrap = next(PORTS)
        flags = f"--disaggregation-transfer-backend mooncake --disaggregation-bootstrap-port {bootstrap} --disaggregation-mode"
        roles = {role: Group(cluster, 2, f"{flags} {role}", role) for role in ("prefill", "decode")}
        cluster.wait(*(group.head for group in roles.values()))
        with groups.proxy(cluster, f"--prefill {roles['prefill'].head.url} {bootstrap} --decode {roles['decode'].head.url}") as port:
            yield roles, port, [ask(port, {"prompt": prompt}) for prompt in PROMPTS]


def check(port, wanted):
    for prompt, want in zip(PROMPTS, wanted, strict=True):
        began = time.monotonic()
        ask(port, {"prompt": prompt}).check(want)
        print(f"{time.monotonic() - began:.1f}", end=" ")


@pytest.mark.parametrize("role", ["decode", "prefill"])
def test_a_rank_is_lost_and_recovered(pair, role):
    roles, port, wanted = pair
    group = roles[role]
    group.nodes[1].kill()
    check(port, wanted)
    print("degraded")
    replacement = group.replace(1)
    group.cluster.until(lambda: check(port, wanted) or group.head.logged("recover ranks [1] done"))
    print("recovered")
    group.cluster.until(lambda: check(port, wanted) or replacement.logged(f"{role.capitalize()} batch"))
    check(port, wanted)
