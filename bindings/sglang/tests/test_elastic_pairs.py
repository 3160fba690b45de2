"""Prefill/decode disaggregation between two elastic groups of unmodified SGLang, behind serry proxy."""

import itertools
from concurrent.futures import ThreadPoolExecutor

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
        hicache = "--enable-hierarchical-cache --hicache-io-backend direct --hicache-mem-layout page_first_direct"
        roles = {
            "prefill": Group(cluster, 2, f"{flags} prefill {hicache}", "prefill"),
            "decode": Group(cluster, 2, f"{flags} decode", "decode"),
        }
        cluster.wait(*(group.head for group in roles.values()))
        with groups.proxy(cluster, f"--prefill {roles['prefill'].head.url} {bootstrap} --decode {roles['decode'].head.url}") as port:
            yield roles, port, [ask(port, {"prompt": prompt}) for prompt in PROMPTS]


def check(port, wanted):
    for prompt, want in zip(PROMPTS, wanted, strict=True):
        ask(port, {"prompt": prompt}).check(want)


@pytest.mark.parametrize("role", ["decode", "prefill"])
def test_a_rank_is_lost_and_recovered(pair, role):
    roles, port, wanted = pair
    group, numbers = roles[role], itertools.count()
    group.nodes[1].kill()
    check(port, wanted)
    replacement = group.replace(1)

    def serves():
        check(port, wanted)
        with ThreadPoolExecutor(4) as pool:  # the proxy would keep known prompts on the rank that has cached them
            list(pool.map(lambda n: ask(port, {"prompt": f"{n} is new"}), itertools.islice(numbers, 4)))
        return replacement.logged(f"{role.title()} batch")

    group.cluster.until(serves)
    check(port, wanted)
