"""fork_server.py MODULE... imports the modules, and then forks a program for each request.

Its input is a socket. A request is a line of JSON, and the answer is the pid. It never waits for a child,
so that no other process can get that pid while a test uses it.
"""

import gc
import importlib
import json
import multiprocessing
import os
import runpy
import socket
import sys


def serve():
    """Returns the request in each child."""
    with socket.socket(fileno=os.dup(0)) as test, test.makefile() as requests:
        for line in requests:
            if os.fork() == 0:
                os.setsid()
                test.sendall(b"%d" % os.getpid())
                return json.loads(line)
    os._exit(0)


def main():
    gc.disable()  # it slows the imports, which leave little garbage
    for name in sys.argv[1:]:
        importlib.import_module(name)
    context = multiprocessing.get_context("fork")  # for the engine's own children
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.get_context = lambda *_: context
    multiprocessing.set_start_method = lambda *_, **__: None
    gc.collect()
    gc.freeze()  # or each child's first collection would copy all pages
    gc.enable()
    sys.stdout.flush()

    request = serve()
    with open(os.devnull) as nothing, open(request["log"], "a") as log:
        for number, file in enumerate([nothing, log, log]):
            os.dup2(file.fileno(), number)
    os.chdir(request["folder"])
    os.environ.update(request["variables"])
    sys.argv = request["arguments"]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
