# Go 1.26 and make are needed; g++ and Python 3.11 for some of it (make deps says for what).

PKG       ?= ./...
P         ?= 2
FUZZTIME  ?= 20s
BENCHARGS ?= all
PEERARGS  ?=
TORCH     ?=
BENCH     ?= .
BENCHTIME ?= 100x
SIMARGS   ?= --schedules 20000
CHAOSARGS ?= --faults 200
BENCHPKG  ?= ./collectives/... ./ep/...

# The first time, and after another Go, all that a program is made of is compiled: that is silent, and takes its time.
compiling = @echo 'compiling $(1) (the first time that takes a minute or more) ...'

CHECK = go run scripts/check.go scripts/gotest.go scripts/python.go -p $(P) -pkg "$(PKG)" -fuzztime $(FUZZTIME)

.DEFAULT_GOAL = build

.PHONY: help deps build python wheel test test-long race nocgo lint fuzz sim chaos bench bench-go bench-c bench-torch bench-ep bench-peers demo serve clean binaries reliability

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo 'PKG="./device/... ./mesh" chooses packages, P=2 how many are tested at once, FUZZTIME how long each target is fuzzed.'
	@echo 'BENCHARGS="ep --ranks 8" is what serry bench runs (serry bench --help); SIMARGS and CHAOSARGS are for sim and chaos; BENCH, BENCHTIME, BENCHPKG for bench-go.'
	@echo 'PEERARGS="--ranks 2 --links shm --ops all_reduce --bytes 8,1MiB --rounds 3 --turn 5ms" is a quick look for bench-peers, TORCH=python a Python with torch and serry.'

deps: ## bring what the other targets need, or say how
	@scripts/deps.sh

build: ## compile everything, and leave the command build/serry
	$(call compiling,everything)
	go build $(PKG)
	go build -o build/serry ./cmd/serry
	@echo 'build/serry is the command (build/serry --help); make help lists what else there is'

python: ## a Python with torch, serry and serry-mooncake in build/venv (2 GB to download, the first time)
	@scripts/python.sh

wheel: python ## wheels for manylinux_2_28 in dist, tried in a new virtual environment
	@scripts/wheels.sh

test: deps ## all checks: build, lint, other systems, Python, tests, race detector (half an hour)
	@$(CHECK) build fmt vet staticcheck nocgo cross python pylint pytest wheels test tags race

test-long: deps binaries ## every point of the proof, soaks, also under the race detector, all versions of torch (an hour)
	@$(CHECK) python long tags longrace pylong torches

race: ## tests of the packages with goroutines under the race detector (needs gcc)
	@$(CHECK) race

nocgo: ## compile everything without cgo
	@$(CHECK) nocgo

lint: ## gofmt, go vet, staticcheck, the rules of the house; ruff and mypy after make python
	@$(CHECK) fmt vet staticcheck lint pylint

fuzz: ## every fuzz target for FUZZTIME
	@$(CHECK) fuzz

binaries: # those that the next targets run
	$(call compiling,serry twice: with fault points and without)
	@go build -o build/serry ./cmd/serry
	@go build -tags faultpoint -o build/serry-faultpoint ./cmd/serry

sim: ## simulated worlds with faults, checked against every promise (1 min)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	build/serry sim $(SIMARGS) --json build/sim.json

chaos: binaries ## ranks as processes, killed and stopped and cut off, checked the same way (1 min)
	build/serry chaos $(CHAOSARGS) --faultpoint build/serry-faultpoint --json build/chaos.json

reliability: binaries ## what docs/reliability.md says, measured anew (about an hour; as root)
	mkdir -p build/reliability
	-build/serry sim --schedules 1000000 --json build/reliability/sim.json
	-build/serry chaos --scenario all --faultpoint build/serry-faultpoint --json build/reliability/scenarios.json
	-build/serry chaos --faults 1000 --faultpoint build/serry-faultpoint --json build/reliability/drawn-1-shm.json
	-build/serry chaos --faults 300 --links tcp --faultpoint build/serry-faultpoint --json build/reliability/drawn-2-tcp.json
	-build/serry chaos --faults 300 --hosts 3 --ranks 6 --faultpoint build/serry-faultpoint --json build/reliability/drawn-3-hosts.json
	-go test -tags long -timeout 2h -v -run 'TestStates$$' ./collectives > build/reliability/states.log
	-go test -tags long -timeout 2h -v -run 'TestSharedWords|TestWorlds|TestMended' ./cmd/serry/internal/mutate > build/reliability/mutations.log
	build/serry sim views --plot docs/views.svg
	go run scripts/reliability.go build/reliability

bench: binaries ## everything that the project asks a time for: failover, join, ep, allreduce, idle, sharing (4 min)
	build/serry bench $(BENCHARGS) --faultpoint build/serry-faultpoint --json build/bench.json

bench-go: ## Go benchmarks of collectives and expert parallelism, BENCHTIME each
	$(call compiling,the benchmarks)
	go test -run '^$$' -bench '$(BENCH)' -benchtime $(BENCHTIME) $(BENCHPKG)

.PHONY: bench-serving
bench-serving: ## the model server beside vLLM, and under kills (installs vLLM, 6 GB, the first time); MODEL as for demo, SERVINGARGS has more flags
	$(call compiling,serry and the server)
	@go build -o build/serry ./cmd/serry
	@go build -o build/serve ./examples/moe/cmd/serve
	@scripts/vllm.sh build/vllm
	build/serry bench ep --model "$${MODEL:-ibm-granite/granite-3.1-1b-a400m-instruct}" --vllm build/vllm --json build/bench-serving.json $(SERVINGARGS)

bench-c: ## operations between processes of C programs, over libserry.so.0
	$(call compiling,the library)
	@bindings/c/build.sh build/lib
	$(CC) -O2 -Ibindings/c -o build/lib/bench bindings/c/bench/bench.c -Lbuild/lib -l:libserry.so.0 -Wl,-rpath,'$$ORIGIN'
	build/lib/bench

bench-torch: python ## torch.distributed over serry and over gloo, by turns
	build/venv/bin/python bindings/python/bench/run.py --json build/bench-torch.json --plot build/bench-torch.png

bench-ep: ## dispatch and combine at DeepSeek-V3's shape beside Open MPI (over 10 min, 10 GiB; EPARGS="--ranks 2 --tokens 128" chooses)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	@cmd/serry/internal/bench/peers/install.sh
	@cmd/serry/internal/bench/peers/build.sh build/peers
	build/serry bench ep --mpi build/peers/mpi_ep --json build/bench-ep.json $(EPARGS)

bench-peers: ## every operation from Go, C and Python beside gloo, Open MPI and MPICH, by turns (PEERARGS chooses)
	$(call compiling,serry)
	@go build -o build/serry ./cmd/serry
	@cmd/serry/internal/bench/peers/install.sh
	@cmd/serry/internal/bench/peers/build.sh build/peers
	$(if $(TORCH),,-@scripts/python.sh)
	@rm -f build/peers/report*
	build/serry bench peers --python $(or $(TORCH),build/venv/bin/python) --json build/peers/peers.json --report build/peers/report.md $(PEERARGS)

demo: ## mixture of experts that survives two kills; MODEL names a Hugging Face model or folder, DEMOARGS has more flags
	$(call compiling,the demo)
	@go run ./examples/moe/cmd/demo $(if $(MODEL),--model "$$MODEL") $(DEMOARGS)

serve: ## OpenAI-compatible server on 127.0.0.1:8000 whose workers can be killed; MODEL as for demo, SERVEARGS has more flags
	$(call compiling,the server)
	@go build -o build/serve ./examples/moe/cmd/serve
	@exec build/serve $(if $(MODEL),--model "$$MODEL") $(SERVEARGS)

clean: ## remove what was built
	rm -rf build bin dist out
