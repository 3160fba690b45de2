"""What recording and replaying cost an engine's HTTP process. Run it with pytest -m long -s and this file."""

import json
import statistics
from concurrent.futures import ThreadPoolExecutor

import protocol
import pytest
import sessions
from installs import ROOT, copy_model, package, variables
from instances import INSIDE, VLLM, SGLang
from kills import VLLM_FLAGS

pytestmark = pytest.mark.long

STREAMS, TOKENS, ROUNDS = 64, 200, 7
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "stream": True, "temperature": 0}
CHAT |= {"max_tokens": TOKENS, "ignore_eos": True, "logit_bias": {"70": 100}}  # so that every token has text
ENGINES = {
    "vllm": (VLLM, [*VLLM_FLAGS, f"--max-num-seqs={STREAMS}", "--max-num-batched-tokens=512"]),
    "sglang": (SGLang, [f"--max-running-requests={STREAMS}", "--max-total-tokens=16384"]),
}
RECORD, REPLAY, WRAP = ({"X-Serry-Resume": mode, "X-Serry-Notes": "state"} for mode in ("record", "replay", "record-whole"))


def answer(server, chat, headers):
    with protocol.call(f"{server.url}/v1/chat/completions", chat, headers) as response:
        text = response.read().decode()
    assert '"length"' in text and (": serry chunk" in text) == (headers in (RECORD, WRAP))
    return text


def cost(server, chat, headers):
    """Returns the microseconds of CPU time for each token."""
    before = sessions.describe(server.pid)[-1]
    with ThreadPoolExecutor(STREAMS) as pool:
        list(pool.map(lambda _: answer(server, chat, headers), range(STREAMS)))
    return round(1e6 * (sessions.describe(server.pid)[-1] - before) / (STREAMS * TOKENS))


@pytest.mark.parametrize("engine", ENGINES)
def test_recording(tmp_path, engine):
    copy_model(engine, tmp_path, INSIDE / "chat_models.py", uses=[ROOT / "examples/sglang/make_model.py"])
    kind, flags = ENGINES[engine]
    with kind(tmp_path / "llama", flags, tmp_path / "log", variables(package(f"serry_{engine}"))) as server:
        cost(server.wait(), CHAT, RECORD)
        notes = [line for line in answer(server, CHAT, RECORD).splitlines() if line.startswith(": serry chunk")]
        whole = CHAT | {"serry_resume": {"chunks": [json.loads(note.split(" ", 4)[4]) for note in notes]}}
        modes = (CHAT, {}), (CHAT, RECORD), (whole, REPLAY), (CHAT | {"stream": False}, {}), (CHAT, WRAP)
        rounds = [[cost(server, *mode) for mode in modes] for _ in range(ROUNDS)]
    names, medians = ("plain", "recorded", "replayed", "whole", "whole, recorded"), map(statistics.median, zip(*rounds, strict=True))
    print("\n" + json.dumps({"engine": engine} | dict(zip(names, medians, strict=True))))
