"""The long run resumes, and a step that is stopped reports its failures and leaves no process."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[1]
LONG = [sys.executable, SCRIPTS / "long.py"]
MAKEFILE = f"""
export CHECK_DIR
long-units:
	@printf '%s\\n' $(foreach unit,$(sort $(wildcard *.sh)),'shell:$(unit) tools alone')
check-tools:
	@{SCRIPTS}/step.sh tools 5m sh -c 'exit $$(cat build/tools || echo 0)'
check-shell:
	@echo $(UNIT) >>build/ran
	@{SCRIPTS}/step.sh shell 5m --signal INT sh $(UNIT)
"""
FAILS_AND_HANGS = """
import pathlib, subprocess, time

def test_first():
    assert 1 + 1 == 3, "the sum is wrong"

def test_second():
    server = subprocess.Popen(["sleep", "600"], start_new_session=True)
    pathlib.Path("build/pid").symlink_to(str(server.pid))
    time.sleep(600)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "MAKEFLAGS", "STRICT", "CHECK_DIR":
        monkeypatch.delenv(name, raising=False)
    Path("build").mkdir()
    files = {"Makefile": MAKEFILE, ".gitignore": "build\n__pycache__", "guide.md": "one"}
    files |= {"a.sh": "true", "b.sh": 'cat "guide.md"', "c.sh": "test ! -e build/broken"}
    for name, text in files.items():
        Path(name).write_text(text)
    commit = "git -c user.name=test -c user.email=test@localhost commit -qm test"
    subprocess.run(f"git init -q && git add . && {commit}", shell=True, check=True)


def run(*arguments):
    """Returns the exit status, and the units that ran."""
    Path("build/ran").write_text("")
    code = subprocess.run([*LONG, *arguments], timeout=280).returncode
    return code, "".join(name[0] for name in Path("build/ran").read_text().split())


def records():
    return json.loads(subprocess.run([*LONG, "--json"], stdout=subprocess.PIPE, timeout=280).stdout)


def eventually(condition):
    end = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)


def test_only_what_has_not_passed_on_this_code_runs():
    assert run() == (0, "abc")
    assert run() == (0, "")
    head = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], text=True).strip()
    assert {(r["state"], r["commit"]) for r in records().values()} == {("passed", head)}
    Path("guide.md").write_text("two")
    assert run() == (0, "b")
    Path("new.go").touch()
    assert run("--status") == (3, "")
    Path("build/broken").touch()
    assert run() == (1, "acb")
    Path("new.go").write_text("fixed")
    Path("build/broken").unlink()
    assert run() == (0, "cab")


def test_an_edited_test_repeats_only_the_units_that_use_it():
    Path("a.sh").write_text("true test_first")
    Path("test_first.py").write_text("import test_second")
    for name in "test_second.py", "test_other.py", "other_test.go":
        Path(name).touch()
    assert run() == (0, "abc")
    for name, ran in ("test_other.py", ""), ("other_test.go", ""), ("test_second.py", "a"):
        Path(name).write_text("# edited")
        assert run() == (0, ran)


@pytest.mark.parametrize("tools, code", [(77, 0), (1, 1)])
def test_a_unit_does_not_pass_without_its_setup(tools, code):
    Path("build/tools").write_text(str(tools))
    assert run("a.sh") == (code, "a")
    assert records()["shell:a.sh"]["state"] == "skipped"


def test_the_budget_ends_a_run():
    Path("a.sh").write_text("exec sleep 600")
    code, ran = run("--budget", "2s")
    assert code == 3 and ran in ("", "a")
    assert run("--budget", "90") == run("nothing") == (2, "")


@pytest.mark.parametrize("took, state", [("unknown", "interrupted"), ("0.20s", "failed")])
def test_a_go_test_that_is_stopped_has_not_failed(took, state):
    Path("report").write_text(f"=== FAIL: ep TestSteps ({took})\nDONE 2 tests, 1 failure in 1s\n")
    Path("a.sh").write_text("cat report; touch build/began; exec sleep 600")
    with subprocess.Popen(LONG) as runner:
        try:
            eventually(Path("build/began").exists)
        finally:
            runner.terminate()
    assert records()["shell:a.sh"]["state"] == state


def test_an_interruption_keeps_results_prints_failures_and_ends_servers():
    Path("test_it.py").write_text(FAILS_AND_HANGS)
    Path("b.sh").write_text(f"exec {sys.executable} -m pytest -p no:cacheprovider -rfE test_it.py")
    with subprocess.Popen(LONG, stdout=subprocess.PIPE, text=True) as runner:
        try:
            eventually(Path("build/pid").is_symlink)
        finally:
            runner.terminate()
        said, _ = runner.communicate(timeout=200)
    assert runner.returncode == 1 and "test_first" in said and "the sum is wrong" in said
    assert [r["state"] for r in records().values()] == ["passed", "failed", "not run"]
    eventually(lambda: not os.path.exists(f"/proc/{os.readlink('build/pid')}/exe"))
