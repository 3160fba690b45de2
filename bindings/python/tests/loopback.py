"""Ports for the servers that tests start."""

import socket


def free_port():
    """Returns a port that the kernel gives to nobody else for a minute, because a closed connection is left on it in TIME_WAIT.
    A server that sets SO_REUSEADDR can listen there."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname(), timeout=30):
        server.accept()[0].close()
        return server.getsockname()[1]
