"""Compares the names, parameters, flags and variables of serry-mooncake with those of Mooncake's own package."""

import json
import pathlib
import re
import subprocess

import engines
import pytest
from installs import installed
from mooncake import _master_flags, _variables, cli_bench, cli_client

pytestmark = pytest.mark.long

# What has no meaning here. "What is missing" in docs/guides/mooncake.md has the same list.
ABSENT = [
    r"dataproto_catalog|reshard|.*\.begin_weight_snapshot",  # layers of their own on the store
    r"fabric_allocator_utils|nvlink_allocator|shared_segment|engine\.SharedSegment",  # fabric memory
    r"mooncake_ssd_(un)?register|spdk_tgt_create|store\.MooncakeDistributedNoFRegister\.\w+",
    r"mooncake_connector_v1|vllm_v1_proxy_server",  # vLLM has its own
    r"engine\.(Received(Data|Tensor)|RpcInterface|CoroRPCInterface|create_rpc_(client|server))",
    r"mooncake_elastic_buffer\.ElasticBuffer\.get_(engram_storage|pp_buffer|agrs_buffer)_size_hint",
    r".*\.(parse_args|parse_arguments|handle_\w+)",  # the insides of commands
]
# Users get these from a call, and pass them back unopened.
OPAQUE = r"structured_object_store\.PreparedStructuredMemberRanges(\..*)?"


@pytest.fixture(scope="module")
def package():
    (folder,) = installed("mooncake").glob("lib/*/site-packages/mooncake")
    return folder


def names(kind):
    script = pathlib.Path(__file__).with_name("names_script.py")
    return json.loads(subprocess.check_output([engines.python(kind), "-I", script], timeout=5 * engines.PATIENCE))


def test_names_and_parameters():
    theirs, ours = names("mooncake"), names("serry")
    assert len(theirs) > 500 and "structured_object_store.MISSING" in theirs
    compared = {name: value for name, value in theirs.items() if not re.fullmatch(OPAQUE, name)}
    missing = [name for name in compared if name not in ours]
    assert [name for name in missing if not re.fullmatch(rf"({'|'.join(ABSENT)})(\..*)?", name)] == []
    assert [pattern for pattern in ABSENT if not any(re.fullmatch(pattern, name) for name in missing)] == []
    different = {name: want for name, want in compared.items() if want and name in ours and (ours[name] or [])[: len(want)] != want}
    assert different == {}


def flags(command):
    text = subprocess.run([command, "--help"], capture_output=True, text=True, timeout=engines.PATIENCE).stdout
    found = {name for name in re.findall(r"^    -(\w+) \(", text, re.MULTILINE) if not name.startswith(("help", "version", "tab_"))}
    assert len(found) > 20
    return found - {"flagfile", "fromenv", "tryfromenv", "undefok"}  # test_master.py has those


def test_flags(package):
    assert flags(package / "mooncake_master") - _master_flags.NAMES == {"config_path"}
    assert flags(package / "mooncake_client") - vars(cli_client._parse([])).keys() == set()
    own = flags(package / "transfer_engine_bench") - flags(package / "mooncake_master") - flags(package / "mooncake_client")
    assert own - vars(cli_bench._parse(["--mode=target"])).keys() == set()


def test_each_variable_is_obeyed_or_warned_of(package):
    libraries = [*package.glob("_store.*.so"), package / "engine.so", package / "libmooncake_pg.so", package / "mooncake_master"]
    found = {name.decode() for path in libraries for name in re.findall(rb"\0((?:MC|MOONCAKE)_[A-Z0-9_]+)(?=\0)", path.read_bytes())}
    assert len(found) > 200
    assert {name for name in found if name not in _variables.OBEYED and not _variables.why_ignored(name)} == set()
