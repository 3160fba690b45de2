"""Breaks the connection to a real engine at a chosen place in its answer."""

import contextlib
import itertools
import re
import socket
import socketserver
import threading
import time


class Relay(socketserver.ThreadingTCPServer):
    """Stands before an engine. All relays share the plans, and the first to carry one out removes it."""

    daemon_threads, plans = True, []

    def __init__(self, engine):
        super().__init__(("127.0.0.1", 0), None)
        self.engine, self.port = engine, self.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    @classmethod
    def cut(cls, mark, count, pause=0.0):
        """Breaks an answer after so many marks. The pause comes before the last one, so that the client has a part.

        Each plan counts for itself, because a connection carries many answers.
        """
        cls.plans.append((re.escape(mark), itertools.count(1), count, pause))

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def finish_request(self, client, _):
        with socket.create_connection(("127.0.0.1", self.engine.port)) as server:
            threading.Thread(target=self._copy, args=(client, server), daemon=True).start()
            self._copy(server, client)

    def _copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                for mark, seen, count, pause in self.plans[:1]:
                    for found in re.finditer(mark, data):
                        if next(seen) == count:
                            self.plans.pop(0)
                            target.sendall(data[: found.start()])
                            time.sleep(pause)
                            target.sendall(found[0])
                            raise OSError
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
