"""An HTTP service on a MoE model of transformers. It survives the loss of any rank, also while it is idle:

    serry run -n 3 --max-restarts 9 -- python examples/torch/http_service.py
    curl localhost:8000 -d 'The capital of France is'

A GET tells whether the service is ready. Rank 0 listens, so the port is closed until its replacement has joined.
"""

import argparse
import http.server
import threading
import time
from datetime import timedelta

import serry
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
parser.add_argument("--port", type=int, default=8000)
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
with serry.transformers.own_experts():
    model = AutoModelForCausalLM.from_pretrained(args.model)
serry.join(timeout=timedelta(minutes=2))  # for so long a rank that hangs holds up the others
experts = serry.transformers.parallelize(model)


class Handler(http.server.BaseHTTPRequestHandler):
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


with experts.serving():
    if dist.get_rank() == 0:
        server = http.server.ThreadingHTTPServer(("127.0.0.1", args.port), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        experts.ready()  # raises if this rank has been evicted, so that it exits and is replaced
        time.sleep(1)
