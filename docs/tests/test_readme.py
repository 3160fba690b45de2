"""Runs the README's examples as they stand there."""

import re
import shlex
import tempfile
from pathlib import Path

from test_guides import GUIDES, ROOT, run

README = (ROOT / "README.md").read_text()
ACTIVATE = ". build/venv/bin/activate"
GO_PROGRAM = """package main

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/pg"
)

func main() {
	ctx := context.Background()
%s}
"""


def example(language, word):
    (block,) = (b for b in re.findall(rf"(?ms)^```{language}\n(.*?)^```", README) if word in b)
    return block


def test_torch(tmp_path):
    (tmp_path / "program.py").write_text(example("python", "all_reduce"))
    launch = re.search(r"`(serry run .*?)`", README)[1]
    commands = f"{ACTIVATE}; cd {shlex.quote(str(tmp_path))}; {launch}; echo finished"
    run(commands, r"(?s)(ranks alive: 3.*){3}finished", tmp_path / "output", 600)


def test_go(tmp_path):
    with tempfile.TemporaryDirectory(dir=ROOT / "build") as folder:
        Path(folder, "main.go").write_text(GO_PROGRAM % example("go", "AllReduce"))
        program = shlex.quote(f"{folder}/program")
        build = f"go build -o {program} {shlex.quote(folder)}/main.go"
        commands = f"{ACTIVATE}; {build}; serry run -n 3 -- {program}; echo finished"
        run(commands, r"(?s)(ranks alive: 3 \[0 1 2\].*){3}finished", tmp_path / "output", 900)


def test_the_proxy_and_the_installs_are_those_that_the_guides_tests_run():
    guides = (GUIDES / "streams.md").read_text() + (GUIDES / "install.md").read_text()
    for line in (example("sh", "serry proxy") + example("sh", "pip install")).splitlines():
        assert line.partition("#")[0].strip() in guides
