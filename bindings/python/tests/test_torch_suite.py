"""torch's own tests of a backend: torch_tests.toml says which, torch_suite.py how."""

import pathlib
import re
import tomllib
from collections import Counter

import pytest
import torch

import ranks
import torch_suite

TESTS = tomllib.loads(pathlib.Path(__file__).with_name("torch_tests.toml").read_text())

# Variants of a test that make test runs (another group, reduction, dtype or profiler), and tests that wait for a timeout.
LONG = re.compile(r"_full_group|(?<!reduce)_group|_group_(max|min|product)|_subgroup|_complex|_(min|max|product)$|_timeout|_failure_order|barrier_gloo"
                  r"|_autograd_profiler|(source|tag)_torch_profiler|_grad_is_view")


def cases(size):
    return sorted(name for least, names in TESTS["run"].items() if size >= int(least) for name in names)


def check(size, name, folder):
    if ranks.BACKEND == "gloo" and name in TESTS["gloo"]["fails"]:
        pytest.skip("gloo fails it")
    torch_suite.prepare(folder)
    skipped = ranks.run(torch_suite.run, size, name, str(folder), timeout=120)
    assert skipped == [""] * size


@pytest.mark.parametrize("name", [ranks.long(name) if LONG.search(name) else name for name in cases(3)])
def test_3_ranks(name, tmp_path):
    check(3, name, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("name", cases(2))
def test_2_ranks(name, tmp_path):
    check(2, name, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("name", cases(4))
def test_4_ranks(name, tmp_path):
    check(4, name, tmp_path)


def test_list_is_complete():
    """Each test that the installed torch has is in one list. An older torch may lack some of those that are left out."""
    listed = Counter(name for part in ("run", "gpu", "skip") for names in TESTS[part].values() for name in names)
    assert [name for name, n in listed.items() if n > 1] == []
    [there] = ranks.run(torch_suite.names, 1, group=False)
    absent = set(listed) - set(there) if torch.__version__ < TESTS["torch"] else set()
    assert sorted(listed.keys() - absent) == there
