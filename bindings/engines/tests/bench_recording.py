"""What recording costs an engine's HTTP process. Run it with pytest -m long -s and this file."""

import statistics
from concurrent.futures import ThreadPoolExecutor

import protocol
import pytest
import sessions
from installs import ROOT, copy_model, package, variables
from instances import INSIDE, VLLM, SGLang
from kills import VLLM_FLAGS

pytestmark = pytest.mark.long

STREAMS, TOKENS, ROUNDS = 64, 80, 3
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "stream": True, "temperature": 0}
CHAT |= {"max_tokens": TOKENS, "ignore_eos": True, "logit_bias": {"70": 100}}  # so that every token has text
ENGINES = {
    "vllm": (VLLM, [*VLLM_FLAGS, f"--max-num-seqs={STREAMS}", "--max-num-batched-tokens=512"]),
    "sglang": (SGLang, [f"--max-running-requests={STREAMS}", "--max-total-tokens=16384"]),
}


def cost(server, headers):
    """Returns the microseconds of CPU time for each token."""

    def stream(_):
        with protocol.call(f"{server.url}/v1/chat/completions", CHAT, headers) as response:
            assert (b": serry chunk" in response.read()) == bool(headers)

    before = sessions.describe(server.pid)[-1]
    with ThreadPoolExecutor(STREAMS) as pool:
        list(pool.map(stream, range(STREAMS)))
    return round(1e6 * (sessions.describe(server.pid)[-1] - before) / (STREAMS * TOKENS))


@pytest.mark.parametrize("engine", ENGINES)
def test_recording(tmp_path, engine):
    copy_model(engine, tmp_path, INSIDE / "chat_models.py", uses=[ROOT / "examples/sglang/make_model.py"])
    kind, flags = ENGINES[engine]
    modes = {}, {"X-Serry-Resume": "record", "X-Serry-Notes": "state"}
    with kind(tmp_path / "llama", flags, tmp_path / "log", variables(package(f"serry_{engine}"))) as server:
        cost(server.wait(), modes[1])
        rounds = [[cost(server, headers) for headers in modes] for _ in range(ROUNDS)]
    extra = statistics.median(recorded / plain - 1 for plain, recorded in rounds)
    print(f"{engine}: {extra:.0%} more; µs for each token without and with recording: {rounds}")
