# Needs Go 1.27. The Python packages and some checks need more: see make deps.

PKG       ?= ./...
P         ?= 3
FUZZTIME  ?= 50000x
BENCHARGS ?= all
PEERARGS  ?=
TORCH     ?=
RDMAPARTS ?= go python bench
BENCH     ?= .
BENCHTIME ?= 100x
SIMARGS   ?= --schedules 20000
CHAOSARGS ?= --faults 200
BENCHPKG  ?= ./collectives/... ./ep/...

# The first time, and after another Go, all that a program is made of is compiled: that is silent, and takes its time.
compiling = @echo 'compiling $(1) (this takes a minute or more the first time) ...'

include scripts/checks.mk
include scripts/engines.mk

.DEFAULT_GOAL = build

include scripts/long.mk

.PHONY: help deps build python wheel test test-long test-rdma test-devices test-gpu race nocgo lint fuzz sim chaos bench bench-go bench-c bench-torch bench-ep bench-peers demo serve clean binaries reliability

help: ## list the targets and variables
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-16s %s\n", $$1, $$2 }' Makefile
	@echo
	@echo 'Variables:'
	@printf '  %-10s %s\n' \
		PKG 'Go packages to build and check, such as PKG="./device/... ./mesh"; make test then skips Python' \
		P 'number of packages tested at once (3)' \
		STRICT '1 makes a missing tool, Python environment or privilege a failure instead of a skip' \
		UNITS 'words that select units of test-long by name, such as "vllm :./ep"' \
		BUDGET 'the time after which test-long stops, such as 90m' \
		PYTHON 'the Python that build/venv is made from (python3)' \
		FUZZTIME 'how many inputs each fuzz target gets, followed by x (50000x)' \
		RDMAPARTS 'parts of test-rdma (go python bench); RDMA_VM=1 uses the guest even if there are devices' \
		FIGURES 'the files of docs/results that make figures measures, such as "ep tcp" (all)' \
		SIMARGS 'flags of serry sim' \
		CHAOSARGS 'flags of serry chaos' \
		BENCHARGS 'arguments of serry bench, such as "ep --ranks 8"' \
		BENCH 'regular expression that selects benchmarks for bench-go; also BENCHPKG and BENCHTIME' \
		EPARGS 'flags for bench-ep, such as "--ranks 2 --tokens 128"' \
		TRANSFERARGS 'flags for bench-transfer, such as "--parts tcp --rounds 9"' \
		STOREARGS 'flags for bench-store, such as "--parts tcp" or "--parts replay --trace FILE"' \
		PROXYARGS 'flags for bench-proxy, such as "--parts replay --trace conversation_trace.jsonl"' \
		PEERARGS 'flags for bench-peers, bench-c and bench-torch, such as "--ranks 2 --links shm --ops all_reduce --bytes 8,1MiB --rounds 3 --turn 5ms"' \
		TORCH 'a Python with torch and serry, for bench-peers (default: build/venv)' \
		PEER_PYTHON 'a Python that has DeepEP or Mooncake, for test-gpu (python3)' \
		PREVIOUS 'the commit whose Go API a release must keep (the newest tag v*)' \
		MODEL 'a Hugging Face model or directory, for demo, serve and bench-serving' \
		DEMOARGS 'more flags for demo; SERVEARGS for serve; SERVINGARGS for bench-serving'

deps: ## install missing tools (as root on Debian), or print how to
	@scripts/deps.sh

build: ## compile everything; the command is build/serry
	$(call compiling,everything)
	go build $(PKG)
	go build -o build/serry ./cmd/serry
	@echo 'built build/serry; see build/serry --help and make help'

python: ## create build/venv with torch and all our Python packages (downloads 2 GB the first time)
	@scripts/python.sh

wheel: python ## build manylinux_2_28 wheels in dist/ and try them in a new virtual environment
	@scripts/wheels.sh

.PHONY: release reference manual demo-picture
release: wheel manual ## build all files of a release in dist/, with checksums, and compare the Go API with the last release's
	@scripts/release.sh

reference: python ## write the manual's pages on commands, variables, metrics and the Python API, and the tables of figures
	build/venv/bin/python scripts/reference.py
	build/venv/bin/python -m scripts.figures

manual: python ## build the manual as a site with search, in build/site; mkdocs serve shows it
	NO_MKDOCS_2_WARNING=1 build/venv/bin/python -m mkdocs build

demo-picture: ## run the demo, and make its timeline the README's picture
	go run ./examples/moe/cmd/demo
	cp out/demo/timeline.svg docs/images/demo.svg

test: ## run the static checks and the Go and Python tests
	$(call checks,check-all)

.PHONY: test-short
test-short: ## run go test -short as a new contributor would: without root and without Python
	$(call checks,check-short)

test-long: deps binaries ## run the full test matrices, soak tests, race detector, RDMA, arm64, wheels, every torch version, Mooncake and the engines (hours; resumes)
	@scripts/long.py --budget '$(BUDGET)' $(UNITS)

.PHONY: test-long-status
test-long-status: ## print which units of test-long have passed, at which commit, and how long they took
	@scripts/long.py --status $(UNITS) || [ $$? = 3 ]

test-engines: ## kill real vLLM and SGLang instances under streams (installs both, 12 GB, the first time)
	$(call checks,deps check-python check-engines)

test-rdma: ## test RDMA on this host's devices, or else in an emulated guest with Soft-RoCE (installs QEMU)
	$(call checks,$(addprefix check-,$(if $(filter python,$(RDMAPARTS)),python) rdma))

test-devices: ## test the store on NVMe over TCP and on a DAX device, in an emulated guest (installs QEMU)
	$(call checks,check-devices)

test-gpu: ## test on this host's GPUs, compare with NCCL, DeepEP and Mooncake, and write build/gpu-report.txt; fails without a GPU
	@go run ./scripts/gpus.go
	@$(submake) gpu-checks; status=$$?; \
		{ scripts/summary.sh; cat $(addprefix $(CHECK_DIR)/gpu-,host.log bench.log go.log python.log faults.log); } >build/gpu-report.txt 2>&1; \
		echo "test-gpu: please send us build/gpu-report.txt"; exit $$status

race: ## run the short tests of all packages with goroutines under the race detector (needs gcc)
	$(call checks,check-race)

nocgo: ## compile everything with CGO_ENABLED=0
	$(call checks,check-nocgo)

lint: ## run gofmt, go vet, staticcheck, internal/testing/lint, clang-format, shellcheck, and ruff and mypy after make python
	$(call checks,$(addprefix check-,fmt style vet staticcheck lint pylint))

fuzz: ## run each fuzz target on FUZZTIME inputs
	$(call checks,check-fuzz)

binaries: # those that the next targets run
	$(call compiling,serry with and without fault points)
	@go build -o build/serry ./cmd/serry
	@go build -tags faultpoint -o build/serry-faultpoint ./cmd/serry

sim: ## check the guarantees in simulated runs with faults (1 minute)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	build/serry sim $(SIMARGS) --json build/sim.json

chaos: binaries ## check the guarantees while killing, stopping and disconnecting real processes (1 minute)
	build/serry chaos $(CHAOSARGS) --faultpoint build/serry-faultpoint --json build/chaos.json

.PHONY: figures
figures: binaries check-with-engines ## measure the manual's figures again, and write their tables (2 hours; needs root)
	@go build -o build/serve ./examples/moe/cmd/serve
	@cmd/serry/internal/bench/peers/install.sh
	@cmd/serry/internal/bench/peers/build.sh build/peers
	build/venv/bin/python -m scripts.figures $(or $(FIGURES),all)

reliability: binaries ## measure only the figures of simulation and fault injection again (needs root)
	build/serry sim views --plot docs/images/views.svg
	python3 -m scripts.figures simulation faults scenarios failover

bench: binaries ## measure failover, join, expert parallelism, all_reduce, idle CPU and core sharing (4 minutes)
	build/serry bench $(BENCHARGS) --faultpoint build/serry-faultpoint --json build/bench.json

bench-go: ## run the Go benchmarks of collectives and ep, each for BENCHTIME
	$(call compiling,the benchmarks)
	go test -run '^$$' -bench '$(BENCH)' -benchtime $(BENCHTIME) $(BENCHPKG)

.PHONY: serve-vllm
serve-vllm: ## serve Granite on 3 fault-tolerant vLLM ranks (installs vLLM, 6 GB, the first time; takes MODEL and VLLMARGS)
	@scripts/vllm.sh build/vllm
	@if [ -n "$$(find * -path build -prune -o -type f -newer build/vllm/bin/serry-vllm -print 2>&1)" ]; then \
		echo "serve-vllm: installing serry and serry-vllm into build/vllm (some minutes) ..."; \
		build/vllm/bin/python -m pip install --quiet --disable-pip-version-check --no-warn-conflicts ./bindings/python ./bindings/vllm; fi
	exec env -u PYTHONDONTWRITEBYTECODE build/vllm/bin/serry-vllm serve "$${MODEL:-ibm-granite/granite-3.1-1b-a400m-instruct}" --ranks 3 --enforce-eager $(VLLMARGS)

.PHONY: bench-serving
bench-serving: ## compare the model server with vLLM, and measure it and serry-vllm under kills (installs vLLM, 6 GB, the first time)
	$(call compiling,serry and the server)
	@go build -o build/serry ./cmd/serry
	@go build -o build/serve ./examples/moe/cmd/serve
	@scripts/vllm.sh build/vllm
	build/serry bench ep --model "$${MODEL:-ibm-granite/granite-3.1-1b-a400m-instruct}" --vllm build/vllm --json build/bench-serving.json $(SERVINGARGS)
	@$(submake) bench-vllm

.PHONY: bench-transfer
bench-transfer: ## compare the transfer engine with memcpy and with Mooncake's; as root also over two network paths (1 minute)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	-@scripts/python.sh
	-@scripts/mooncake.sh
	build/serry bench transfer --json build/bench-transfer.json $(TRANSFERARGS)

.PHONY: bench-store
bench-store: ## compare the KV store with Mooncake's, and its SSD tier with fio if that is installed (a few minutes)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	-@scripts/python.sh
	-@scripts/mooncake.sh
	build/serry bench store --disk-dir build --json build/bench-store.json $(STOREARGS)

.PHONY: bench-proxy
bench-proxy: ## time the proxy beside sglang-router, its prefix index and its simulator (3 minutes)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	-@scripts/sglang-router.sh
	build/serry bench proxy --json build/bench-proxy.json $(PROXYARGS)

bench-c: ## compare operations called from C and from Go
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	@cmd/serry/internal/bench/peers/build.sh build/peers
	build/serry bench peers --who serry-go,serry-c --ranks 2 --links shm --ops barrier,all_reduce,all_gather $(PEERARGS)

bench-torch: python ## compare serry with gloo through torch.distributed, and with calls from C
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	@cmd/serry/internal/bench/peers/build.sh build/peers
	build/serry bench peers --who serry-c,serry-python,gloo --ranks 2,4 --links shm --json build/bench-torch.json --report build/bench-torch.md $(PEERARGS)

bench-ep: ## compare dispatch and combine with Open MPI at DeepSeek-V3's shape (over 10 minutes, 10 GiB)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	@cmd/serry/internal/bench/peers/install.sh
	@cmd/serry/internal/bench/peers/build.sh build/peers
	build/serry bench ep --mpi build/peers/mpi_ep --json build/bench-ep.json $(EPARGS)

.PHONY: bench-ep-python
bench-ep-python: python ## compare dispatch and combine from Python with Go and with gloo (2 minutes)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	build/serry bench ep --python build/venv/bin/python --json build/bench-ep-python.json $(EPARGS)

bench-peers: ## compare every operation, called from Go, C and Python, with gloo, Open MPI and MPICH
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	@cmd/serry/internal/bench/peers/install.sh
	@cmd/serry/internal/bench/peers/build.sh build/peers
	$(if $(TORCH),,-@scripts/python.sh)
	@rm -f build/peers/report*
	build/serry bench peers --python $(or $(TORCH),build/venv/bin/python) --json build/peers/peers.json --report build/peers/report.md $(PEERARGS)

demo: ## run a mixture-of-experts model that survives two kills
	$(call compiling,the demo)
	@go run ./examples/moe/cmd/demo $(if $(MODEL),--model "$$MODEL") $(DEMOARGS)

serve: ## start an OpenAI-compatible server on 127.0.0.1:8000 that survives the loss of workers
	$(call compiling,the server)
	@go build -o build/serve ./examples/moe/cmd/serve
	@exec build/serve $(if $(MODEL),--model "$$MODEL") $(SERVEARGS)

clean: ## remove build outputs
	rm -rf build bin dist out
