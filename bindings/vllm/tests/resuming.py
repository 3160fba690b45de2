"""What the long tests of continued streams share. The programs in resume/ run in vLLM's environment."""

import contextlib
import json
import pathlib
import subprocess
import sys

from installs import ROOT, package
from instances import PATIENCE, until
from loopback import free_port
from servers import VENV, get

PROGRAMS = pathlib.Path(__file__).with_name("resume")
FLAGS = """--served-model-name m --dtype float32 --enforce-eager --max-model-len 1024 --block-size 32 --max-num-seqs 16
--max-num-batched-tokens 40 --kv-cache-memory-bytes 268435456 --reasoning-parser qwen3 --enable-auto-tool-choice --tool-call-parser hermes
""".split()
END_OF_THOUGHT = "I have to give the solution now.</think>"
FLAGS += ["--reasoning-config", json.dumps({"reasoning_start_str": "<think>", "reasoning_end_str": END_OF_THOUGHT})]

# With these folders on PYTHONPATH, vLLM's Mooncake connectors run on serry-mooncake.
MOONCAKE = [package("mooncake"), ROOT / "examples/vllm/cpu"]


def run(program, *arguments, env=None):
    """Returns the lines of JSON that a program prints."""
    command = [VENV / "bin/python", PROGRAMS / program, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, timeout=2 * PATIENCE, env=env)
    assert result.returncode == 0, result.stderr.decode()[-8000:]
    return [json.loads(line) for line in result.stdout.splitlines() if line.startswith(b"{")]


@contextlib.contextmanager
def running(command, log, **options):
    with log.open("w") as output, subprocess.Popen(command, **{"stdout": output, "stderr": output} | options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def proxy(folder, *flags):
    """Gives the URL of a proxy, once all its instances are ready."""
    url, log = f"http://127.0.0.1:{(port := free_port())}", folder / "proxy.log"
    with running([sys.executable, "-m", "_serry_command", "proxy", "--port", str(port), *flags], log):
        until(lambda: {i["ready"] for i in json.loads(get(f"{url}/instances") or "[]")} == {True}, log.read_text, 120)
        yield url


def continued(url):
    """Returns the number of times that another instance has taken over a stream."""
    names = tuple(f'serry_proxy_interrupted_streams_total{{outcome="{outcome}"}} ' for outcome in ("continued", "moved"))
    return sum(int(line.split()[1]) for line in get(f"{url}/metrics").splitlines() if line.startswith(names))


def pair_flags(role):
    return ["--kv-transfer-config", json.dumps({"kv_connector": "MooncakeConnector", "kv_role": role})]
