"""Prefill/decode disaggregation between two elastic groups of unmodified SGLang, behind serry proxy."""

import groups
import pytest
from groups import PROMPTS, Group
from instances import PORTS
from sglang_servers import ask, new_cluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The groups by their role, the proxy's port, and its answers before any loss."""
    with new_cluster(tmp_path_factory.mktemp("pairs")) as cluster:
        bootstrap = next(PORTS)
        flags = f"--disaggregation-transfer-backend mooncake --disaggregation-bootstrap-port {bootstrap} --disaggregation-mode"
        backup = "--disaggregation-decode-retraction-backup cpu_tensor"  # a replacement that makes a host pool stops its group
        roles = {
            "prefill": Group(cluster, 2, f"{flags} prefill", "prefill"),
            "decode": Group(cluster, 2, f"{flags} decode {backup}", "decode"),
        }
        cluster.wait(*(group.head for group in roles.values()))
        with groups.proxy(cluster, f"--prefill {roles['prefill'].head.url} {bootstrap} --decode {roles['decode'].head.url}") as port:
            yield roles, port, [ask(port, {"prompt": prompt}) for prompt in PROMPTS]


def check(port, wanted):
    for prompt, want in zip(PROMPTS, wanted, strict=True):
        ask(port, {"prompt": prompt}).check(want)


def test_a_rank_of_the_decoder_is_lost_and_recovered(pair):
    roles, port, wanted = pair
    group = roles["decode"]
    group.nodes[1].kill()
    check(port, wanted)
    replacement = group.replace(1)
    group.cluster.until(lambda: check(port, wanted) or replacement.logged("Decode batch"))
    check(port, wanted)


def test_a_rank_of_the_prefiller_is_lost(pair):
    """SGLang cannot recover it: the replacement's start stops the group."""
    roles, port, wanted = pair
    roles["prefill"].nodes[1].kill()
    check(port, wanted)
    check(port, wanted)
