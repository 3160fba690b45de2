"""The generated pages are current, and the manual builds as a site."""

import importlib.metadata
import json
import re
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run(*arguments):
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr


def test_each_policy_names_a_test_that_exists():
    page = (ROOT / "docs/reference/failures.md").read_text()
    rows = re.findall(r"(?m)^\| .*$(?!\n\|---)", page)  # without the tables' headers
    assert len(rows) > 20
    for row in rows:
        tests = [test.split(":") for comment in re.findall(r"<!-- (.*?) -->", row) for test in comment.split()]
        assert tests and all(re.search(rf"(def|func|void) {name}\(", (ROOT / path).read_text()) for path, name in tests), row


def test_the_reference_is_current():
    run("scripts/reference.py", "--check")


def test_the_page_has_every_metric_that_is_served_or_alerted_on():
    names = set(re.findall(r"\bserry_\w+", (ROOT / "deploy/helm/serry/alerts.yaml").read_text()))
    for arguments in "master --listen 127.0.0.1:0 --http 127.0.0.1:0", "proxy --port 0 --instance http://127.0.0.1:1":
        command = [Path(sys.executable).with_name("serry"), *arguments.split(), "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
            try:
                url = re.search(r"http://[\d.:]+", server.stdout.readline())[0]
                with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/metrics", timeout=120) as answer:
                    served = answer.read().decode()
                helps = dict(re.findall(r"# HELP (serry_\w+) (.*)", served))
                names |= helps.keys()
                for name, labels in re.findall(r"(?m)^(serry_\w+)\{(?!le=|engine=)(.*)\}", served):
                    assert all(label in helps[name] for label in re.findall(r'(\w+)="', labels)), name
            finally:
                server.kill()
    assert len(names) > 40
    assert names - set(re.findall(r"`(serry_\w+)`", (ROOT / "docs/reference/metrics.md").read_text())) == set()


def test_the_readme_starts_with_the_demo_and_the_tests():
    first_screen = (ROOT / "README.md").read_text().splitlines()[:20]
    assert {"make demo", "make test"} <= {line.split("#")[0].strip() for line in first_screen}


def test_the_pages_have_the_published_figures():
    run("-m", "scripts.figures", "--check")


def test_the_figure_of_transfers_is_refused_without_its_peer(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from scripts.figures.store import transfer

    copy = {"who": "memcpy", "part": "host", "op": "write", "entries": 1, "entry_bytes": 8, "p50_ns": 1}
    with pytest.raises(ValueError, match="Mooncake is not installed"):
        transfer([{"transfers": [copy]}])


def test_a_run_that_missed_its_limit_is_not_published(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from scripts.figures.benchmark import Benchmark

    def tables(ok):
        run = {"bars": [{"what": "longest pause", "asked": 2, "measured": 3, "ok": ok}]}
        return Benchmark((), lambda runs: [["runs"], [str(len(runs))]]).tables([json.dumps(run)])

    assert tables(True) == {"main": [["runs"], ["1"]]}
    with pytest.raises(ValueError, match="longest pause: 3, with a limit of 2"):
        tables(False)


def test_the_site_builds_strictly_and_can_be_searched(tmp_path):
    run("-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path)
    found = {entry["title"]: entry["location"] for entry in json.loads((tmp_path / "search/search_index.json").read_text())["docs"]}
    assert found["SERRY_SECRET"] == "docs/reference/variables.html#serry_secret"
    assert found["serry store serve"].startswith("docs/reference/commands.html#")
    assert found["serry.ep.Buffer"].startswith("docs/reference/python.html#")
    assert (tmp_path / "index.html").exists() and (tmp_path / "docs/images/system.svg").exists()
    assert not re.search(r'<script src="(https?:)?//', (tmp_path / "index.html").read_text())


def test_the_packages_require_their_own_release_of_serry():
    version = importlib.metadata.version("serry")
    for name in ("serry-mooncake", "serry-deep-ep", "serry-vllm"):
        ours = [line for line in importlib.metadata.requires(name) if line.startswith("serry")]
        assert importlib.metadata.version(name) == version and ours and all(f"=={version}" in line for line in ours)
