"""The command mc_store_rest_server: a store client that contributes memory and offers Mooncake's REST interface."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import json
import sys
import time
from typing import Any

from _serry_plugin import variables

from ._store import codes, stopping, web
from ._store.rest import Routes
from .mooncake_config import MooncakeConfig, parse_port
from .store import MooncakeDistributedStore


class MooncakeStoreService:
    """The configuration is that of config_path, or else of the environment, with the values of cli_config in place of its own."""

    def __init__(self, config_path: str | None = None, cli_config: dict[str, Any] | None = None) -> None:
        config = MooncakeConfig.from_file(config_path) if config_path else MooncakeConfig.load_from_env()
        self.config = config.updated(cli_config or {}, "-D")
        self.store = MooncakeDistributedStore()
        self.port = 0
        self._lost_pins = False
        self._server: web.Server | None = None

    async def start_store_service(self, max_wait_time: float = 60, shutdown_event: asyncio.Event | None = None) -> bool:
        """Joins the pool. It waits for the master until max_wait_time has passed or the event is set."""
        deadline = time.monotonic() + max_wait_time
        while not (shutdown_event and shutdown_event.is_set()):
            milliseconds = int(1000 * min(max(deadline - time.monotonic(), 1), 5))
            if (code := await asyncio.to_thread(self._try_master, milliseconds)) == 0:
                return await asyncio.to_thread(self.store._setup, self.config, None, False) == 0
            if code != codes.RPC_FAIL or time.monotonic() >= deadline:
                break
        return False

    def _try_master(self, milliseconds: int) -> int:
        """Connects with a client that contributes nothing, so that a short timeout does no harm."""
        config = dataclasses.replace(self.config, global_segment_size=0, enable_ssd_offload=False, enable_client_http_server=False)
        with contextlib.closing(MooncakeDistributedStore()) as probe:
            return probe._setup(config, None, False, timeout=milliseconds)

    async def start_http_service(self, port: int = 8080, host: str = "127.0.0.1") -> bool:
        host = host.strip().strip("[]")
        try:
            self._server = web.Server(host, port, Routes(self.store, host, variables.text("SERRY_ADMIN_TOKEN")))
        except OSError as err:
            codes.failed(f"cannot listen on {host}, port {port}: {err.strerror}")
            return False
        self.port = self._server.port
        if variables.text("SERRY_SECRET") or variables.text("SERRY_SECRET_FILE"):
            text = "mooncake.store: SERRY_SECRET does not cover the REST port: whoever reaches %s:%d can read every value"
            codes.log.warning(text, host, self.port)
        return True

    async def _stop_http_service(self) -> None:
        server, self._server = self._server, None
        if server:
            await asyncio.to_thread(server.close)

    async def stop(self) -> None:
        await self._stop_http_service()
        self._lost_pins = await asyncio.to_thread(self.store._close) != 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="mc_store_rest_server",
        description="Join a KV store, and serve /api/put, /api/get/KEY and Mooncake's other routes. Calls other than GET need "
        "SERRY_ADMIN_TOKEN if it is set, and without it are allowed only on a loopback address. After Ctrl-C or "
        f"SIGTERM, its objects are moved to other clients for up to {stopping.GRACE_SECONDS} s, or until a second signal.",
        epilog="Exit codes: 0 after Ctrl-C or SIGTERM, 1 for a failure, 2 for a wrong command line or configuration.",
    )
    parser.add_argument("--config", help="JSON file (default: MOONCAKE_CONFIG_PATH, or MOONCAKE_MASTER and the other variables)")
    parser.add_argument("-D", "--define", action="append", default=[], metavar="KEY=VALUE", help="replace a setting of the configuration")
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on; 0.0.0.0 for all (default: %(default)s)")
    parser.add_argument("--port", default="8080", help="port to listen on; 0 picks a free one (default: %(default)s)")
    parser.add_argument("--max-wait-time", type=float, default=60, metavar="SECONDS", help="how long to wait for the master (default: 60)")
    parser.add_argument("--json", action="store_true", help="print the URL as JSON")
    return parser


async def main() -> None:
    parser = _parser()
    args = parser.parse_args()
    try:
        if any("=" not in setting for setting in args.define) or not args.max_wait_time >= 0:
            raise ValueError("-D takes KEY=VALUE, and --max-wait-time 0 or more seconds")
        port, service = parse_port(args.port), MooncakeStoreService(args.config, dict(s.split("=", 1) for s in args.define))
    except (OSError, ValueError) as err:
        parser.exit(2, f"{parser.prog}: {err}\n")
    stopped = asyncio.Event()
    for number in stopping.SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    try:
        if await service.start_store_service(args.max_wait_time, stopped) and await service.start_http_service(port, args.host):
            host = args.host.strip().strip("[]")
            url = f"http://[{host}]:{service.port}" if ":" in host else f"http://{host}:{service.port}"
            print(json.dumps({"url": url}) if args.json else f"serving the store at {url}/api/", flush=True)
            await stopped.wait()
            await service._stop_http_service()
            stopping.drain(service.store._client)
    finally:
        await service.stop()
    if service._lost_pins:
        sys.exit(f"{parser.prog}: hard pins were lost; the reason is above")
    if not stopped.is_set():
        sys.exit(f"{parser.prog}: cannot start; the reason is above")


def sync_main() -> None:
    asyncio.run(main())


if __name__ == "__main__":
    sync_main()
