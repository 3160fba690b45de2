"""client.py ADDRESS TOKENS: keeps three streams open until its input ends, and prints the text or the error of each as a line of JSON."""

import http.client
import json
import sys
import threading

done = threading.Event()


def stream(address, tokens):
    body = {"model": "m", "prompt": "hello", "max_tokens": tokens, "stream": True, "temperature": 0, "ignore_eos": True}
    connection = http.client.HTTPConnection(address, timeout=300)
    connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
    answer = connection.getresponse()
    lines = answer.read().decode().split("\n")
    events = [json.loads(line[6:]) for line in lines if line.startswith("data: {")]
    if "data: [DONE]" not in lines or any("error" in event for event in events):
        raise OSError(f"{answer.status} {[line for line in lines if line][-2:]}")
    return "".join(choice["text"] for event in events for choice in event["choices"])


def loop():
    while True:
        try:
            outcome = {"text": stream(sys.argv[1], int(sys.argv[2]))}
        except (OSError, http.client.HTTPException) as error:
            outcome = {"error": repr(error)}
        sys.stdout.write(json.dumps(outcome) + "\n")
        sys.stdout.flush()
        if done.wait(1 if "error" in outcome else 0):
            return


for _ in range(3):
    threading.Thread(target=loop).start()
sys.stdin.read()
done.set()
