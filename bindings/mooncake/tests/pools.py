"""The processes of a KV store: masters, mooncake_client and the REST service."""

import http.client
import json
import select
import subprocess

import engines
from installs import installed


def ready(process):
    """Returns the line of JSON that a command prints when it has started."""
    assert select.select([process.process.stdout], [], [], engines.PATIENCE)[0], f"it has not started\n{process.log()}"
    line = process.process.stdout.readline()
    assert line, f"it has ended\n{process.log()}"
    return json.loads(line)


def request(port, method, path, body=None, **headers):
    """Returns the status and the body, which is decoded if it is JSON."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=engines.PATIENCE)
    try:
        connection.request(method, path, body if isinstance(body, bytes | None) else json.dumps(body), headers)
        response = connection.getresponse()
        data = response.read()
        return response.status, json.loads(data) if "json" in response.headers.get("Content-Type", "") else data
    finally:
        connection.close()


class Pool(engines.Processes):
    """A master that can be restarted at its address, and the processes that join it."""

    def __init__(self, folder):
        super().__init__(folder)
        self.port = engines.free_port()
        self.address = f"127.0.0.1:{self.port}"

    def start_master(self, *flags):
        flags = [f"--port={self.port}", "--rpc_address=127.0.0.1", "--metrics_host=127.0.0.1", "--metrics_port=0", "--json", *flags]
        self.master = self.start("serry", "-m", "mooncake.cli", *flags, XDG_STATE_HOME=str(self.folder))
        ready(self.master)
        return self

    def start_mooncake_master(self, *flags):
        """Starts the master of Mooncake itself."""
        (master,) = installed("mooncake").glob("lib/*/site-packages/mooncake/mooncake_master")
        listeners = f"--port={self.port} --rpc_address=127.0.0.1 --metrics_host=127.0.0.1 --metrics_port={engines.free_port()}"
        self.callback(self.enter_context(subprocess.Popen([master, *listeners.split(), *flags])).kill)
        engines.until(lambda: engines.listens(self.port))
        return self

    def owner(self, *flags, **env):
        """Starts a mooncake_client. Its name is that of its segment, and dummy clients connect to its address."""
        flags = ["--host=127.0.0.1", "--port=0", f"--master_server_address={self.address}", "--global_segment_size=64MB", "--json", *flags]
        owner = self.start("serry", "-m", "mooncake.cli_client", *flags, **env)
        started = ready(owner)
        owner.name, owner.address = started["segment"], f"127.0.0.1:{started['port']}"
        return owner

    def store(self, memory=0, kind=None, **keywords):
        """Returns a store in this process."""
        from mooncake.store import MooncakeDistributedStore

        store = (kind or MooncakeDistributedStore)()
        assert store.setup("127.0.0.1", "P2PHANDSHAKE", memory, 16 << 20, "tcp", "", self.address, **keywords) == 0
        self.callback(store.close)
        return store
