"""An HTTP service with attention ranks and expert ranks. Hosts can join it and leave it while it serves:

    serry run -n 3 --max-restarts 9 -- python examples/torch/split_service.py --attention 1
    curl localhost:8000 -d 'The capital of France is'

SIGTERM drains a rank. docs/guides/split.md shows several hosts.
"""

import argparse
import http.server
import os
import signal
import threading
import time
from datetime import timedelta

import serry
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
parser.add_argument("--attention", type=int, default=1, help="how many ranks of this host take requests")
parser.add_argument("--port", type=int, default=8000, help="of the first of them; the others use the next ones")
args = parser.parse_args()

local_rank = int(os.environ["LOCAL_RANK"])
is_expert = local_rank >= args.attention
tokenizer = AutoTokenizer.from_pretrained(args.model)
with serry.transformers.own_experts(holds_experts=is_expert):
    model = AutoModelForCausalLM.from_pretrained(args.model)
serry.join(timeout=timedelta(minutes=5))
experts = serry.transformers.parallelize(model, holds_experts=is_expert)


class Handler(http.server.BaseHTTPRequestHandler):
    timeout = 30  # a silent client must not hold up a drain

    def do_GET(self) -> None:
        self.reply(*(200, "ready") if experts.ready() else (503, "experts are missing"))

    def do_POST(self) -> None:
        try:
            prompt = self.rfile.read(int(self.headers["Content-Length"])).decode()
            ids = tokenizer(prompt, return_tensors="pt").input_ids
            output = model.generate(ids, max_new_tokens=20, do_sample=False)
        except Exception as error:  # a bad request fails alone
            self.reply(503 if isinstance(error, dist.DistBackendError) else 400, str(error))
        else:
            self.reply(200, str(tokenizer.decode(output[0, ids.shape[1] :])))

    def reply(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


signals: list[int] = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
with experts.serving():
    if not is_expert:
        server = http.server.ThreadingHTTPServer(("127.0.0.1", args.port + local_rank), Handler)
        server.daemon_threads = False  # so that server_close waits for the requests
        threading.Thread(target=server.serve_forever, daemon=True).start()
    while not signals:
        experts.ready()  # raises if this rank has been evicted, so that it exits and is replaced
        time.sleep(0.2)
    if not is_expert:
        server.shutdown()
        server.server_close()
    experts.drain()
