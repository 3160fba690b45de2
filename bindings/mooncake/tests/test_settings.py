"""How variables, lists of SSDs and JSON files are read."""

import json
import pathlib
import random
import re

import pytest
from _serry_plugin import variables
from mooncake._store import disks
from mooncake.mooncake_config import MooncakeConfig, parse_json
from mooncake.store import ReplicateConfig

PATH = "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH"


@pytest.mark.parametrize("form", ["{}", '"{}"', "'{}'", ' "{}"\r'])
def test_variables_in_quotes(form, monkeypatch):
    values = {"SERRY_STORE_REPLICAS": "2", "MOONCAKE_MASTER": "127.0.0.1:1", "MOONCAKE_TENANT_ID": "team", "MOONCAKE_CONFIG_PATH": ""}
    for name, value in (values | {PATH: "~/ssd", "MOONCAKE_OFFLOAD_ENABLED": "enabled"}).items():
        monkeypatch.setenv(name, form.format(value))
    config = MooncakeConfig.load_from_env()
    assert (config.master_server_address, config.tenant_id, config.enable_ssd_offload) == ("127.0.0.1:1", "team", True)
    assert ReplicateConfig().replica_num == 2
    assert disks.roots("") == disks.roots(config.ssd_offload_path) == [str(pathlib.Path.home() / "ssd")]


@pytest.mark.parametrize(("value", "want"), [('"a', '"a'), ("\"a'", "\"a'"), ('""a""', '"a"'), ('" a"', " a"), ('""', "next")])
def test_only_one_pair_of_quotes_is_dropped(value, want, monkeypatch):
    monkeypatch.setenv("FIRST", value)
    monkeypatch.setenv("SECOND", "next")
    assert variables.text("FIRST", "SECOND") == want


def test_packages_read_their_variables_in_one_place():
    """vLLM reads MOONCAKE_CONFIG_PATH itself, and its plugin must find the same file."""
    direct = re.compile(r"""(?:environ(?:\.get\(|\[)|os\.getenv\()f?["']((?:SERRY|MOONCAKE|MC)_\w+)|(SERRY_\w+)["'] in os\.environ""")
    sources = list(pathlib.Path(__file__).parents[2].glob("*/src/**/*.py"))
    found = {(path.name, match[1] or match[2]) for path in sources for match in direct.finditer(path.read_text())}
    assert sources and found <= {("store.py", "MOONCAKE_CONFIG_PATH")}


@pytest.mark.parametrize(
    ("value", "odd", "plain"),
    [
        ("a,b/rank_0", ["a,b/rank_0"], ["a", "b/rank_0"]),
        ("a;b", ["a;b"], ["a", "b"]),
        ('"a"', ['"a"'], ["a"]),
        ('"a,b"', ['"a', 'b"'], ["a", "b"]),
        ("~/a", ["~/a"], ["home/a"]),
        ("$HOME/a", ["$HOME/a"], ["home/a"]),
        ("a,b,/rank_0_0", ["a,b,/rank_0_0"], ["a", "b/rank_0_0"]),
        ("a, b /rank_0_0", ["a", "b /rank_0_0"], ["a", "b/rank_0_0"]),
        ("'a'/rank_1", ["'a'/rank_1"], ["a/rank_1"]),
        ('["a", "b"]/rank_1', ['["a", "b"]/rank_1'], ["a", "b/rank_1"]),
    ],
)
def test_a_disk_under_an_odd_name_stays_in_use(value, odd, plain, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "home")
    monkeypatch.setenv(PATH, value)
    (directory := tmp_path / odd[-1] / "serry-1").mkdir(parents=True)
    assert disks.roots("") == plain and not caplog.text
    (directory / "serry.volume").touch()
    assert disks.roots("") == odd and "delete it to use" in caplog.text


def test_json_with_comments():
    assert parse_json('// a "\n{/* b\n */"url": "etcd://h/*x*/\\"//", // c\r"n": 1}') == {"url": 'etcd://h/*x*/"//', "n": 1}
    with pytest.raises(ValueError, match="line 3"):
        parse_json("/*\n*/{\n, }")
    draw = random.Random(0)
    for _ in range(2000):
        text = "".join(draw.choices('/*"\\\n a', k=8))
        assert parse_json(f"/**/{json.dumps([text, text])}// {text.replace(chr(10), '')}") == [text, text]
