"""scripts/figures keeps the pages equal to the result files, and a failed run replaces no result."""

import importlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GOOD = """echo noise; echo '{"torch": "9.9", "trials": 1234, "split": 7, "recovered": 0}'"""


@pytest.fixture
def figures(tmp_path, monkeypatch):
    """Runs the command in a copy of the manual, where a shell script is the benchmark of gloo."""
    for folder in "docs", "scripts/figures":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for file in "README.md", ".gitignore":
        shutil.copy(ROOT / file, tmp_path)
    monkeypatch.chdir(tmp_path)
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@localhost commit -qm a"
    subprocess.run(commit, shell=True, check=True, timeout=120)
    program = Path("build/venv/bin/python")
    program.parent.mkdir(parents=True)

    def run(argument, script=GOOD):
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
        command = [sys.executable, "-m", "scripts.figures", argument]
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    return run


def test_a_new_figure_replaces_the_old_one(figures):
    page = Path("docs/design/reliability.md")
    before = page.read_text()
    assert figures("gloo").returncode == 0
    assert "| 9.9 | 1,234 | 7 | 0 |" in page.read_text()
    assert page.read_text().count("\n") == before.count("\n")
    page.write_text(before)
    checked = figures("--check")
    assert checked.returncode == 1 and f"{page} is stale" in checked.stderr


@pytest.mark.parametrize("script", [f"{GOOD}; exit 1", "true", "echo '{}'", "echo '{'"])
def test_a_failed_run_keeps_the_result(figures, script):
    done = figures("gloo", script)
    assert done.returncode == 1 and "Traceback" not in done.stderr
    assert Path("docs/results/gloo.json").read_text() == (ROOT / "docs/results/gloo.json").read_text()


def test_code_must_be_committed(figures):
    Path("new.go").touch()
    assert "commit the changes" in figures("gloo").stderr


def test_each_table_stands_once_and_comes_from_the_present_commands(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    benchmarks = importlib.import_module("scripts.figures.__main__").BENCHMARKS
    pages = importlib.import_module("scripts.figures.pages")
    results = {path.stem: pages.load(path.stem) for path in pages.RESULTS.iterdir()}
    assert {n: tuple(r["commands"]) for n, r in results.items()} == {n: b.commands for n, b in benchmarks.items()}
    shown = [m.groups("main")[1:] for page in pages.pages() for m in pages.BLOCK.finditer(page.read_text())]
    tables = [(name, part) for name, result in results.items() for part in result["tables"]]
    assert sorted(shown) == sorted([("headlines", "main"), *tables])
