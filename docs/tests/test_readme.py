"""Runs the README's examples as they stand there."""

import re
import shlex

from test_guides import GUIDES, ROOT, run

README = (ROOT / "README.md").read_text()
ACTIVATE = ". build/venv/bin/activate"


def example(language, word):
    (block,) = (b for b in re.findall(rf"(?ms)^```{language}\n(.*?)^```", README) if word in b)
    return block


def test_torch(tmp_path):
    (tmp_path / "program.py").write_text(example("python", "all_reduce"))
    launch = re.search(r"`(serry run .*?)`", README)[1]
    commands = f"{ACTIVATE}; cd {shlex.quote(str(tmp_path))}; {launch}; echo finished"
    run(commands, r"(?s)(ranks alive: 3.*){3}finished", tmp_path / "output", 600)


def test_the_go_worker_is_the_example_that_the_guides_test_runs():
    (worker,) = (b for b in re.findall(r"(?ms)^```go\n(.*?)^```", (GUIDES / "go.md").read_text()) if "moe.Serve" in b)
    assert "(examples/experts/main.go)" in README and worker in (ROOT / "examples/experts/main.go").read_text()


def test_the_proxy_and_the_installs_are_those_that_the_guides_tests_run():
    guides = (GUIDES / "streams.md").read_text() + (GUIDES / "install.md").read_text()
    for line in (example("sh", "serry proxy") + example("sh", "pip install")).splitlines():
        assert line.partition("#")[0].strip() in guides
