"""Real routers, serry proxy and mock engines on loopback, and a client for streams on all routes."""

import contextlib
import json
import os
import subprocess
import threading
import time
import urllib.error

import protocol
import sessions
from installs import installed, package, variables
from instances import INSIDE, PORTS, until


def get(url):
    """Returns None unless the answer has status 200."""
    with contextlib.suppress(OSError), protocol.call(url) as response:
        return response.read().decode()


def serry(*arguments):
    command = [package("serry") / "serry/serry", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    print(done.stdout or done.stderr)
    return done


def continued(proxy):
    return int(get(f"{proxy.url}/metrics").partition('streams_total{outcome="continued"} ')[2].split()[0])


class Server:
    def __init__(self, command, port, log):
        self.port, self.url, self.log = port, f"http://127.0.0.1:{port}", log
        with log.open("w") as output:
            options = {"stdout": output, "stderr": output, "cwd": log.parent, "start_new_session": True}
            env = variables() | {"HF_HUB_OFFLINE": "1"}
            self.process = subprocess.Popen(list(map(str, command)), env=env, **options)
        self._guard = sessions.Guard(self.process.pid)

    def until(self, condition):
        until(lambda: self.process.poll() is not None or condition(), self.log.read_text, 300)
        assert self.process.poll() is None, self.log.read_text()

    def kill(self):
        self.process.kill()
        self._guard.close()
        self.process.wait(60)


def await_workers(router, count):
    def healthy():
        return sum(worker["is_healthy"] for worker in json.loads(get(f"{router.url}/workers"))["workers"])

    router.until(lambda: healthy() >= count)


class Stack(contextlib.ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder

    @property
    def _bin(self):
        """A proxy alone does not need the routers."""
        return installed("routers") / "bin"

    def start(self, command, port, ready="/health"):
        server = Server(command, port, self.folder / f"{port}.log")
        self.callback(server.kill)
        server.until(lambda: get(server.url + ready) is not None)
        return server

    def engine(self, weights="a", slots=0, plugin=None):
        """plugin is a folder with another release of _serry_plugin."""
        port = next(PORTS)
        command = [self._bin / "python", INSIDE / "mock_engine.py", "127.0.0.1", port, weights, slots]
        return self.start(["env", f"PYTHONPATH={plugin}", *command] if plugin else command, port)

    def proxy(self, *flags):
        port = next(PORTS)
        return self.start([package("serry") / "serry/serry", "proxy", "--port", port, *flags], port, "/readyz")

    def router(self, name, servers, *flags):
        """Starts nginx, smg or vllm_router with its defaults. For nginx, the flags are directives."""
        port = next(PORTS)
        if name == "nginx":
            return self._nginx(port, servers, "".join(flags))
        command = [self._bin / "python", "-m", f"{name}.launch_router", "--host=127.0.0.1", f"--port={port}"]
        command += ["--prometheus-host=127.0.0.1", f"--prometheus-port={port + 1}", *flags]
        command += ["--disable-tokenizer-autoload"] if name == "smg" else []  # it would ask a model hub
        router = self.start(command + (["--worker-urls", *(s.url for s in servers)] if servers else []), port)
        await_workers(router, len(servers))
        return router

    def _nginx(self, port, servers, settings):
        paths = "".join(f"{kind}_temp_path .;" for kind in "client_body proxy fastcgi uwsgi scgi".split())
        pool = "".join(f"server 127.0.0.1:{server.port};" for server in servers)
        (self.folder / f"{port}.conf").write_text(f"""{"" if os.geteuid() else "user root;"}
            daemon off; master_process off; pid {port}.pid; events {{}}
            http {{ access_log off; {paths} upstream pool {{ {pool} }}
                server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://pool; {settings} }} }} }}""")
        return self.start([self._bin / "nginx", "-e", "stderr", "-p", self.folder, "-c", f"{port}.conf"], port)


def request(path, tokens):
    greedy, hello = {"temperature": 0, "ignore_eos": True}, [{"role": "user", "content": "Hello"}]
    return {
        "/v1/completions": greedy | {"prompt": "Hello", "max_tokens": tokens},
        "/v1/chat/completions": greedy | {"messages": hello, "max_tokens": tokens},
        "/v1/responses": {"temperature": 0, "input": "Hello", "max_output_tokens": tokens, "store": False},
        "/v1/messages": {"temperature": 0, "messages": hello, "max_tokens": tokens},
        "/generate": {"text": "Hello", "sampling_params": greedy | {"max_new_tokens": tokens}},
    }[path]


class Stream(threading.Thread):
    """Reads an answer in the background. worker is the engine that SMG has chosen first."""

    def __init__(self, url, path="/v1/chat/completions", tokens=100, **fields):
        super().__init__(daemon=True)
        self._url, self._body = url + path, {"model": "m", "stream": True} | request(path, tokens) | fields
        self.text, self.events, self.error, self.worker, self.ended = "", 0, None, None, False
        self.pause, self._last = 0.0, None  # the longest time between two events
        self.start()

    def run(self):
        try:
            with protocol.call(self._url, self._body) as response:
                self.worker = response.headers["x-smg-routed-worker-id"]
                for line in response:
                    self.ended |= line.startswith(b"data: [DONE]")
                    if line.startswith(b"data: {"):
                        self._take(json.loads(line[6:]))
        except urllib.error.HTTPError as error:
            self.error = f"{error.code} {error.read()}"

    def _take(self, event):
        now = time.monotonic()
        self.pause, self._last = max(self.pause, now - (self._last or now)), now
        part = (event.get("choices") or [event])[0]
        delta = part.get("delta", "" if "type" in event else part.get("text", ""))
        text = delta if isinstance(delta, str) else delta.get("content") or delta.get("text") or ""
        self.text = text if "meta_info" in event else self.text + text
        self.error, self.events = self.error or event.get("error"), self.events + 1
        self.ended |= event.get("type") in ("message_stop", "response.completed", "response.incomplete")

    def failure(self):
        self.join()
        return self.error

    def result(self):
        self.join()
        assert self.ended and not self.error, self.error
        return self.text


def chosen(url, **fields):
    """Returns the engine to which SMG sends the next request."""
    (stream := Stream(url, tokens=2, **fields)).result()
    return stream.worker


def kill_busiest(url, engines):
    """Kills one of some mock engines within 8 streams, and returns those."""
    streams = [Stream(url) for _ in range(8)]
    until(lambda: all(stream.events > 3 or stream.error for stream in streams), str, 300)
    max(engines, key=lambda engine: int(get(f"{engine.url}/running"))).kill()
    return streams
