# The steps that run real vLLM and SGLang. bindings/engines/tests has their harness.

.PHONY: test-engines check-engines bench-vllm

engine_pytest = build/venv/bin/python -m pytest -m long -p no:cacheprovider -rfEs

# The tests of an engine that could not be installed skip, or fail under STRICT=1.
check-engines:
	$(step) 30m --needs build/venv/.ours scripts/vllm.sh
	$(step) 30m --needs build/venv/.ours scripts/sglang.sh
	$(step) 40m --needs build/venv/.ours --signal INT $(engine_pytest) -v \
		bindings/engines/tests/test_sessions.py bindings/engines/tests/test_kills.py

# The second part of make bench-serving.
bench-vllm: python
	@scripts/vllm.sh
	$(engine_pytest) -s bindings/vllm/tests/bench_serving.py
