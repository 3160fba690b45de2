"""A scheduler for vLLM that a test can hold, so that a fault meets running requests however fast the engine is.

While the file "gate" in the server's folder has a number, the engine schedules nothing once a request has that many output tokens.
It then writes that number and the number of its requests to the file "held". It still takes requests, calls and signals.
"""

import pathlib
import time

import fields
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.sched.scheduler import Scheduler

GATE, HELD = pathlib.Path("gate"), pathlib.Path("held")


class Gated(Scheduler):
    def add_request(self, request):
        if request.use_structured_output and fields.FILE.exists():
            request.structured_output_request._grammar.result(300)
            assert request.structured_output_request.grammar  # reading it replaces the future
        super().add_request(request)
        fields.dump(request, request.output_token_ids)

    def _preempt_request(self, request, *more, **named):
        super()._preempt_request(request, *more, **named)
        fields.dump(request, request.output_token_ids)

    def schedule(self, *more, **named):
        limit = GATE.read_text() if GATE.exists() else ""
        if not limit or not any(r.num_output_tokens >= int(limit) for r in self.requests.values()):
            return super().schedule(*more, **named)
        HELD.write_text(f"{limit} {len(self.requests)}")
        time.sleep(0.05)
        before, self._pause_state = self._pause_state, PauseState.PAUSED_ALL
        try:
            return super().schedule(*more, **named)
        finally:
            self._pause_state = before
