"""Runs the first block of commands of each guide as it is typed, from the root of the repository."""

import contextlib
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest
from installs import PRIVATE
from sessions import Guard

ROOT = Path(__file__).parents[2]
GUIDES = ROOT / "docs" / "guides"

# What the commands print when they have worked. Some then run until they are stopped.
QUICK = {
    "deep-ep": r"sum: 4\.0",
    "go": r"(?s)(pid \d+: 1000.*){4}",
    "kubernetes": r"(?s)name: serry-llm-proxy.*image: \"?localhost:5000/serry-vllm",
    "mooncake": r"b'hello'",
    "torch": r"step \d+: 3 ranks",
    "weights": r"the restarted worker 0 has version 2",
}
LONG = {
    "install": r"ok +shared memory",
    "sglang": r'"completion_tokens": ?8',
    "sglang-elastic": r'"completion_tokens":8',
    "split": r"Paris",
    "transformers": r"(?s)(finished with ranks \[0, 2\]; the logits are bit-identical.*){2}",
    "vllm": r'(?s)"finish_reason": ?"(length|stop)".*data: \[DONE\]',
    "vllm-pairs": r"hits_total\S+ [1-9]",
    "vllm-store": r"(?s)hits_total\S+ 0\.0.*hits_total\S+ 64\.0",
}
WITH_OWN_TEST = {"ray", "slurm", "streams"}


def stop(shell):
    """Ends the shell and what it has left running."""
    for number in signal.SIGTERM, signal.SIGKILL:
        deadline = time.monotonic() + 40
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, number)
            while time.monotonic() < deadline:
                shell.poll()
                os.killpg(shell.pid, 0)
                time.sleep(0.05)


def test_every_guide_is_listed():
    assert {path.stem for path in GUIDES.glob("*.md")} == QUICK.keys() | LONG.keys() | WITH_OWN_TEST


@pytest.mark.parametrize("guide", [*QUICK, *(pytest.param(name, marks=pytest.mark.long) for name in LONG)])
def test_first_commands(guide, tmp_path):
    language, commands = re.search(r"(?ms)^```(\w*)\n(.*?)^```", (GUIDES / f"{guide}.md").read_text()).groups()
    assert language == "sh"
    run(commands, (QUICK | LONG)[guide], tmp_path / "output", 2400 if guide in LONG else 300)


@pytest.mark.long
@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_streams_that_survive(engine, tmp_path):
    page = (GUIDES / "streams.md").read_text()
    vllm, sglang, *steps = re.findall(r"(?ms)^```sh\n(.*?)^```", page)
    blocks = re.findall(r"(?ms)^```text\n(.*?)^```", page)
    shown = [re.escape(part) for block in blocks for part in re.split(r"(?m)^ +\.\.\.\n", block)]
    expected = re.sub(r"(\\\.){3}|\d+\\\.\d+(?=\\ s)", r"\\S+", ".*".join(shown))
    commands = "".join([vllm if engine == "vllm" else sglang, *steps])
    run(commands, f"(?s){expected}", tmp_path / "output", 2400)


def test_a_replacement_trains_the_same_weights(tmp_path):
    commands = ". build/venv/bin/activate; serry run -n 3 --max-restarts 1 docs/tests/replaced.py"
    run(commands, r"(?s)(the weights are those of one process.*){3}", tmp_path / "output", 600)


def run(commands, expected, log, seconds):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))} | PRIVATE
    with log.open("w") as output:
        shell = subprocess.Popen(["bash", "-e", "-c", commands], cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output,
                                 stderr=output, start_new_session=True)
    guard = Guard(shell.pid)
    try:
        deadline = time.monotonic() + seconds
        while True:
            ended, text = shell.poll() is not None, log.read_text(errors="replace")
            assert not shell.returncode, text[-4000:]
            if re.search(expected, text):
                break
            assert not ended and time.monotonic() < deadline, text[-4000:]
            time.sleep(0.1)
    finally:
        stop(shell)
        guard.close()
