"""Other projects' clients as processes: both engines' benchmarks, and the openai and anthropic SDKs."""

import json
import subprocess

import psutil
from installs import installed, more_packages, variables
from instances import INSIDE, PATIENCE, until

REQUESTS = {"vllm": 12, "sglang": 20}


class Client:
    """A process in an engine's Python, which sends so many requests to a server at once."""

    def __init__(self, stack, engine, arguments, server, requests):
        self._port, self.requests = server.port, requests
        self.log = stack.folder / f"client-{server.port}-{requests}.log"
        command = [installed(engine) / "bin/python", *map(str, arguments)]
        paths = [more_packages(engine, "datasets", "multiprocess", "pandas", "pyarrow")] if engine == "sglang" else []
        env = variables(*paths) | {"HF_HUB_OFFLINE": "1", "NO_PROXY": "127.0.0.1"}
        with self.log.open("w") as output:
            options = {"stdout": output, "stderr": output, "cwd": stack.folder}
            self._process = subprocess.Popen(command, env=env, **options)
        stack.callback(self._process.wait, 60)
        stack.callback(self._process.kill)

    def await_requests(self):
        """Returns when it has a connection for each request."""

        def connected():
            assert self._process.poll() is None, self.log.read_text()
            connections = psutil.Process(self._process.pid).net_connections()
            return sum(bool(c.raddr) and c.raddr.port == self._port for c in connections) >= self.requests

        until(connected, self.log.read_text)

    def output(self):
        assert self._process.wait(PATIENCE) == 0, self.log.read_text()
        return self.log.read_text()


class SDKs(Client):
    def __init__(self, stack, server):
        super().__init__(stack, "vllm", [INSIDE / "sdk_clients.py", server.url], server, 4)

    def texts(self):
        return json.loads(self.output().splitlines()[-1])


class Benchmark(Client):
    """vllm bench serve, or SGLang's benchmark."""

    def __init__(self, stack, engine, server):
        self._file = stack.folder / f"benchmark-{server.port}.json"
        own = {
            "vllm": "vllm.entrypoints.cli.main bench serve --dataset-name=random --ignore-eos --num-warmups=0"
            f" --save-result --save-detailed --result-filename={self._file.name}",
            "sglang": "sglang.benchmark.server_traffic --backend=sglang --dataset-name=random-ids"
            f" --random-range-ratio=1 --warmup-requests=0 --output-details --output-file={self._file.name}",
        }[engine]
        shared = "--model=tiny --random-input-len=16 --random-output-len=8 --ready-check-timeout-sec=0"
        flags = [f"--base-url={server.url}", f"--tokenizer={stack.folder}/llama", f"--num-prompts={REQUESTS[engine]}"]
        super().__init__(stack, engine, ["-m", *own.split(), *shared.split(), *flags], server, REQUESTS[engine])

    def result(self):
        """Returns the benchmark's own report."""
        self.output()
        return json.loads(self._file.read_text())
