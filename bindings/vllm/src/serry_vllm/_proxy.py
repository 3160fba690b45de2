"""Keeps a serry proxy running on one port. It has no state, so its death need not cost the ranks."""

from __future__ import annotations

import http.client
import re
import select
import ssl
import subprocess
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from ._plan import Refused, WrongArguments

#: The proxy's flags that the launcher sets, or that make no sense before its ranks.
OWN_FLAGS = frozenset(
    "host port instance prefill decode instance-selector prefill-selector decode-selector namespace selector-port kube-api protocol"
    " metrics-file json help".split()
)

_START_LIMIT, _LONGEST_DELAY, _DEFAULT_TIMEOUT = 30.0, 16.0, 1800.0
_UNITS = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3}


class Proxy:
    """spawn starts serry proxy with some flags, and with pipes for its stdout and stderr."""

    def __init__(self, flags: list[str], spawn: Callable[[list[str]], subprocess.Popen[bytes]]) -> None:
        self._flags, self._spawn = flags, spawn
        self._process: subprocess.Popen[bytes] | None = None
        self._started = self._delay = 0.0
        self.url = ""

    @property
    def grace(self) -> float:
        """The seconds that requests in flight get after a signal."""
        given = [flag for name in ("--timeout=", "--grace=") for flag in self._flags if flag.startswith(name)]
        if not given:
            return _DEFAULT_TIMEOUT
        return sum(float(number) * _UNITS.get(unit, 0) for number, unit in re.findall(r"(\d+\.?\d*|\.\d+)([a-zµ]*)", given[-1]))

    def start(self) -> subprocess.Popen[bytes]:
        """Returns the proxy once it listens, on the port of its first run. It raises Refused if the proxy cannot start."""
        now = time.monotonic()
        # A proxy that keeps dying is restarted less and less often.
        self._delay = 0.5 if now - self._started > 2 * _LONGEST_DELAY else min(2 * self._delay, _LONGEST_DELAY)
        self._started, self._process = now, None
        process = self._spawn(self._flags + ([f"--port={urlsplit(self.url).port}"] if self.url else []))
        assert process.stdout is not None and process.stderr is not None
        with process.stdout:  # the URL is all that it prints there
            url = process.stdout.readline().decode().strip() if select.select([process.stdout], [], [], _START_LIMIT)[0] else ""
        if url:
            self._process, self.url = process, url
            return process
        try:
            process.wait(1)
        except subprocess.TimeoutExpired:
            process.kill()
        with process.stderr:
            message = process.stderr.read().decode(errors="replace").strip() or f"it has not listened within {_START_LIMIT:g} s"
        if process.wait() == 2:
            raise WrongArguments(f"cannot start the proxy, whose flag --NAME is --proxy-NAME here: {message}")
        raise Refused(f"cannot start the proxy: {message}")

    def take_exit_code(self) -> int | None:
        """Returns the exit code of a proxy that has ended, once."""
        code = self._process.poll() if self._process else None
        if code is not None:
            self._process = None
        return code

    def needs_start(self) -> bool:
        return self._process is None and time.monotonic() >= self._started + self._delay


def answers(url: str) -> bool:
    """Returns whether a GET succeeds. It is for the launcher's own children, whose certificate is for their public name."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=5)
    if parts.scheme == "https":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(parts.netloc, timeout=5, context=context)
    try:
        connection.request("GET", parts.path)
        return connection.getresponse().status == http.client.OK
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()
