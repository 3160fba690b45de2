"""The small HTTP servers of a store client: its health and metrics, and the address that dummy clients ask for."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import socketserver
import threading
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple

from . import codes, forks
from .client import Client

TIMEOUT = 30  # seconds, for each read and write of a connection
_POOL_PATH = "/serry/pool"
_METRICS = {
    "mooncake_transfer_read_bytes": "GetBytes",
    "mooncake_transfer_write_bytes": "PutBytes",
    "mooncake_transfer_read_operation_count": "Gets",
    "mooncake_transfer_write_operation_count": "Puts",
    "serry_store_client_misses_total": "Misses",
    "serry_store_client_disk_reads_total": "DiskReads",
    "serry_store_client_failovers_total": "Failovers",
}


class Response(NamedTuple):
    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


NOT_FOUND = Response(404, b"404: Not Found")


def as_json(status: int, /, **fields: object) -> Response:
    return Response(status, json.dumps(fields).encode(), "application/json; charset=utf-8")


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = TIMEOUT
    disable_nagle_algorithm = True
    server: Server
    body_was_read = False

    def _serve(self) -> None:
        self.body_was_read = self.headers.get("Content-Length", "0") == "0" and "Transfer-Encoding" not in self.headers
        response = self.server.route(self)
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        self.send_header("X-Content-Type-Options", "nosniff")
        if not self.body_was_read:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(response.body)

    do_GET = do_PUT = do_POST = do_DELETE = _serve

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: Any) -> None:
        codes.log.debug(format, *args)


class Server(socketserver.ThreadingTCPServer):
    """Answers requests with route, in threads of its own, until close."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, port: int, route: Callable[[Request], Response]) -> None:
        self.route, self.address_family = route, socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), Request)
        forks.close_in_children(self.socket)
        self.port: int = self.server_address[1]
        threading.Thread(target=self.serve_forever, name="mooncake-http", daemon=True).start()

    def close(self) -> None:
        if self.socket.fileno() < 0:  # a forked child has no thread to wait for
            return
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)  # wakes the thread
        self.shutdown()
        self.server_close()


def health(client: Client) -> int:
    """Returns 0, 1 if the store is not set up, or 2 if the master does not answer."""
    if not client.handle:
        return 1
    code, state = client.control("describe")
    return 1 if code else 0 if state["connected"] else 2


def serve_metrics(client: Client, host: str, port: int) -> Server:
    def route(request: Request) -> Response:
        path = request.path.partition("?")[0]
        if path == "/health":
            code = health(client)
            return as_json(503 if code else 200, status=("healthy", "not_initialized", "master_unreachable")[code], code=code)
        if path not in ("/metrics", "/metrics/summary"):
            return NOT_FOUND
        code, state = client.control("describe")
        if code:
            return Response(503, b"the store has been closed\n")
        line = "# TYPE {0} counter\n{0} {1}\n" if path == "/metrics" else "{0}: {1}\n"
        text = "".join(line.format(name, state["stats"][field]) for name, field in _METRICS.items())
        return Response(200, text.encode(), "text/plain; version=0.0.4")

    return Server(host, port, route)


def serve_pool(pool: dict[str, str], port: int) -> Server:
    """Tells the dummy clients of this host which pool to join."""
    if "@" in pool["master"]:  # the URL has a password, and any local user may ask
        pool = pool | {"master": ""}
    return Server("127.0.0.1", port, lambda request: as_json(200, **pool) if request.path == _POOL_PATH else NOT_FOUND)


def ask_for_pool(server_address: str) -> dict[str, str]:
    """Returns what serve_pool was given. Raises OSError or ValueError."""
    host, _, port = server_address.strip().rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise ValueError("want host:port")
    family, _, _, _, address = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(address)
        except OSError:
            raise ValueError("a dummy client must run on the host of its mooncake_client") from None
    try:
        with contextlib.closing(HTTPConnection("127.0.0.1", int(port), timeout=TIMEOUT)) as connection:
            connection.request("GET", _POOL_PATH)
            pool = json.loads(connection.getresponse().read(1 << 16))
        return {name: str(pool[name]) for name in ("master", "cluster", "tenant", "hostname", "segment", "protocol", "devices")}
    except (HTTPException, ValueError, KeyError, TypeError):
        raise ValueError("what listens there is not serry's mooncake_client") from None


def sleep_until_interrupted() -> None:
    """Waits in the main thread until a signal handler raises, whichever thread the signal was delivered to."""
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        signal.set_wakeup_fd(writer.fileno())
        try:
            while True:
                reader.recv(1)
        finally:
            signal.set_wakeup_fd(-1)
