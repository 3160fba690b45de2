# The steps of make test, test-long, race, nocgo, lint and fuzz. CONTRIBUTING.md describes them.
#
# Every command runs through step.sh, which enforces the time limit that follows $(step), prints progress and records the
# outcome without stopping make. summary.sh then reports all outcomes and sets the exit status. The limits only end hangs, so
# they allow for a machine that is busy with other work.

export CHECK_DIR = build/checks
export STRICT

# Tests import torch many times, which takes twice as long without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX = $(CURDIR)/build/pycache

step = @scripts/step.sh $(@:check-%=%)
submake = $(MAKE) --no-print-directory

# make -j does not run steps at the same time.
.NOTPARALLEL:

# $(call checks,TARGETS) runs the targets and prints the summary. The output is also written to $(CHECKLOG).
CHECKLOG = build/check.log
checks = @rm -rf $(CHECK_DIR) && mkdir -p $(CHECK_DIR) $(dir $(CHECKLOG)) && \
	bash -o pipefail -c '{ $(submake) "$$@"; made=$$?; scripts/summary.sh && exit $$made; } 2>&1 | tee $(CHECKLOG)' checks $(1)

# Package selection: the directories of PKG, and those of them in which a Go file matches a regular expression. The first use of
# dirs computes it.
dirs = $(eval dirs := $(patsubst $(shell go list -m)/%,./%,$(shell go list -e $(PKG))))$(dirs)
having = $(patsubst %/,%,$(sort $(dir $(shell grep -lE '$(1)' /dev/null $(wildcard $(addsuffix /*.go,$(dirs)))))))
tagged = $(call having,^//go:build .*\b$(1)\b|needs -tags $(1))
goroutine = (^|[{;])[[:space:]]*go [[:alpha:]]|\.Go\(|"-race"
# The race detector also checks pointer conversions, so it covers the packages with assembly too.
concurrent = $(call having,$(goroutine)|^//go:build .*noasm)

# $(call gotest,LIMIT,FLAGS,PACKAGES,PREFIX) tests the packages, if there are any. PREFIX goes before the command.
# The tools of go.mod start with go run: go tool ignores -gcflags in GOFLAGS, and would compile the standard library once more in CI.
gotest = $(if $(strip $(3)),$(step) $(1) $(4) go run gotest.tools/gotestsum --format pkgname-and-test-fails --format-icons text \
	--format-hide-empty-pkg --jsonfile $(CHECK_DIR)/$(@:check-%=%).json -- -p $(P) $(2) $(3))

# $(call pytest,LIMIT,MARKS,DIRECTORY,FILE). Without a file it tests the directory. pytest exits with 5 if no test has the marks.
pytest = $(step) $(1) --needs build/venv/.ours --accept 5 --signal INT build/venv/bin/python -m pytest --rootdir $(3) -m '$(2)' \
	-p no:cacheprovider -o faulthandler_timeout=120 -rfEs --durations 5 $(or $(4),$(3))

# The steps that only compile or analyse run at idle priority beside the downloads and the tests, and fill Go's build cache with the CPU time
# that those spend waiting. A busy machine has no such time, so their outcomes are ignored, and they are stopped when the tests end.
# The same steps then run as checks, mostly from the cache.
idle = $(shell chrt --idle 0 true 2>/dev/null && echo chrt --idle 0 || echo nice -n 19)
analyses = vet staticcheck

# The compiler, the linker and the analysers are faster if they collect garbage less often. Tests keep Go's default.
check-precompile check-test check-vet: export GOGC = off
check-precompile check-test check-vet: export GOMEMLIMIT = 1GiB
check-staticcheck: export GOGC = 400
check-staticcheck: export GOMEMLIMIT = 3GiB

# With PKG, only the Go steps run.
first_steps = $(if $(filter ./...,$(PKG)),python pylint ptx fmt style pytest,fmt)

check-all:
	+@bash -c 'set -m; $(idle) $(submake) CHECK_DIR=$(CHECK_DIR)/idle $(addprefix check-,precompile $(analyses)) >/dev/null 2>&1 & \
		set +m; disown; trap "kill -- -$$! 2>/dev/null" EXIT; $(submake) deps $(addprefix check-,$(first_steps) precompile test tags)'
	+@$(submake) $(addprefix check-,$(analyses))

# Static checks.

# Fills the build cache for the Go test steps. Some tests build their own package again with fault points.
with_points = $(call having,"faultpoint"|needs -tags faultpoint)

check-precompile:
	$(step) 20m go list -export -test -f '{{""}}' $(PKG)
	$(if $(with_points),$(step) 20m go list -tags faultpoint -export -test -f '{{""}}' $(with_points))

check-fmt:
	$(step) 20m gofmt -d $(filter-out build/ dist/ bin/ out/,$(wildcard */))

check-style:
	$(step) 20m --needs clang-format scripts/style.sh clang-format
	$(step) 20m --needs shellcheck scripts/style.sh shellcheck

# Only one package has files with the tag faultpoint.
points = $(filter ./internal/base/faultpoint,$(dirs))

check-vet:
	$(step) 20m go vet $(PKG)
	$(if $(points),$(step) 20m go vet -tags faultpoint $(points))

check-staticcheck:
	$(step) 20m go run honnef.co/go/tools/cmd/staticcheck $(PKG)
	$(if $(points),$(step) 20m go run honnef.co/go/tools/cmd/staticcheck -tags faultpoint $(points))

check-lint:
	$(call gotest,5m,,./internal/testing/lint/...)

check-nocgo:
	$(step) 20m env CGO_ENABLED=0 go build $(PKG)

# These tests need what qemu-user lacks: robust futexes, memory limits, a 1 TiB mapping, MSG_CTRUNC, one start time for all threads.
not_emulated = ^Test(DeathIsSeenEarly|DeathWatchManyPeers|Identity|RobustMarksThreadDeath|Pidfd|NoRoomIsAnError|Reserve|TruncatedDescriptors)$$
emulated = $(step) 15m --needs qemu-aarch64 env CGO_ENABLED=0 GOARCH=arm64 go test -short -exec qemu-aarch64

check-cross:
	$(step) 10m env CGO_ENABLED=0 GOOS=linux GOARCH=arm64 go build $(PKG)
	$(step) 10m env CGO_ENABLED=0 GOOS=linux GOARCH=arm64 go vet $(PKG)
	$(step) 10m env CGO_ENABLED=0 GOOS=darwin GOARCH=arm64 go build $(PKG)
	$(step) 10m env CGO_ENABLED=0 GOOS=darwin GOARCH=arm64 go vet $(PKG)
	$(emulated) -tags long ./internal/compute/vec ./internal/base/dtype ./device/devicetest ./examples/moe/internal/kernel
	$(emulated) ./device/host -skip '$(not_emulated)' -emulator "$$(command -v qemu-aarch64)"
	$(emulated) -exec 'qemu-aarch64 -p 65536' ./internal/compute/vec -run 'WeightedSum|Quantize|Convert'
	$(emulated) ./pg -run '^Test(Operations|PartedOperations|Pieces|Mismatch)$$/^auto$$'

# Python.

check-python:
	$(step) 20m scripts/python.sh

check-pylint:
	$(step) 5m scripts/pylint.sh

check-ptx:
	$(step) 10m --needs build/venv/bin/python build/venv/bin/python scripts/ptx.py --check

# The Python tests often wait for a timeout, so two of their steps run at once.
check-pytest:
	+@printf '%s\n' check-pytest-serry check-pytest-others | xargs -n 1 -P 2 $(submake)

check-pytest-serry:
	$(call pytest,30m,not long,bindings/python/tests)

check-pytest-others:
	$(call pytest,15m,not long,bindings/mooncake/tests)
	$(call pytest,10m,not long,bindings/deep_ep/tests)
	$(call pytest,10m,not long,bindings/vllm/tests)
	$(call pytest,10m,not long,bindings/sglang/tests)
	$(call pytest,10m,not long,bindings/streams/tests)
	$(step) 20m scripts/helm.sh
	$(call pytest,15m,not long,deploy/tests)
	$(call pytest,15m,not long,docs/tests)
	$(call pytest,10m,not long,scripts/tests)

check-wheels:
	$(step) 15m --needs build/venv/.ours scripts/wheels.sh

check-torches:
	$(step) 180m --needs build/venv/.ours build/venv/bin/python scripts/torches.py

check-devices:
	$(step) 30m env RDMA_VM=1 SERRY_TEST_DEVICES=1 RDMA_RUN=TestGuest scripts/rdma-test.sh go

check-rdma:
	$(step) 120m scripts/rdma-test.sh $(RDMAPARTS)

# The tests that make test runs on the simulated CUDA driver, and the long ones in Python. Those that need its counters or injected
# failures skip. They spend most of their time starting processes and waiting for each other, so Go's and each Python file run at once.
gpu_packages = $(filter ./internal/compute/gpu% ./device/cuda %/selftest,$(call having,gpu/gputest"))
gpu_files = $(shell grep -l 'mark\.gpu' bindings/python/tests/test_*.py bindings/mooncake/tests/test_*.py)
on_gpus = env SERRY_TEST_GPU=1

check-gpu:
	+@printf '%s\n' check-gpu-go $(addprefix gpu-python/,$(gpu_files)) | xargs -n 1 -P 6 $(submake)

check-gpu-go:
	$(call gotest,20m,-timeout 15m -count 1 -tags faultpoint,$(gpu_packages),$(on_gpus))
	$(call gotest,20m,-timeout 15m -count 1 -tags faultpoint -run 'GPU|Relay|Unsummed',$(filter-out $(gpu_packages),$(call having,gpu/gputest")),$(on_gpus))

gpu-python/%: export SERRY_TEST_GPU = 1
gpu-python/%: step = @scripts/step.sh gpu-python
gpu-python/%:
	$(call pytest,20m,gpu,$(dir $*),$*)

# The same faults as in check-gpu, twenty times as many.
check-gpu-faults:
	$(call gotest,60m,-timeout 55m -count 1 -tags 'long faultpoint' -run GPUFaults,./cmd/serry/internal/chaos,$(on_gpus))

check-gpu-host:
	$(step) 30m scripts/gpu-host.sh

# PEER_PYTHON may have DeepEP or Mooncake themselves. A benchmark that this host cannot run exits with 77, which is no failure here.
PEER_PYTHON ?= python3
gpu_steps = bindings/python/bench/gpu_steps.py

check-gpu-bench:
	$(step) 10m env SERRY_TEST_GPU=1 go test -count 1 -v -run MappingBeside ./internal/compute/gpu/gputest
	$(step) 30m --accept 77 build/venv/bin/python bindings/python/bench/gpu_collectives.py --json build/bench-gpu.json
	$(step) 10m build/venv/bin/python $(gpu_steps) ep
	$(step) 10m env SERRY_EP_KERNELS=on build/venv/bin/python $(gpu_steps) ep
	$(step) 10m --accept 77 $(PEER_PYTHON) $(gpu_steps) ep --theirs
	$(step) 10m build/venv/bin/python $(gpu_steps) streams
	$(step) 10m env SERRY_EP_KERNELS=on build/venv/bin/python $(gpu_steps) mooncake
	$(step) 10m --accept 77 $(PEER_PYTHON) $(gpu_steps) mooncake --theirs
	$(step) 10m build/venv/bin/python $(gpu_steps) transfer
	$(step) 10m --accept 77 $(PEER_PYTHON) $(gpu_steps) transfer --theirs

gpu-checks:
	$(call checks,$(addprefix check-,python gpu-host gpu gpu-faults gpu-bench) STRICT=1)

# Go tests.

# The slowest packages start first, so that none of them runs alone at the end.
slowest = ./pg ./cmd/serry/internal/chaos ./cmd/serry/internal/proof ./witness/etcd ./cmd/serry ./rendezvous ./store ./ep ./bindings/c \
	./internal/transport/rma ./internal/proxy ./cmd/serry/internal/bench ./cmd/serry/internal/sim ./collectives ./transfer

check-test:
	$(call gotest,50m,-timeout 20m -vet off -exec '"$(CURDIR)/scripts/go-exec.sh"',$(filter $(dirs),$(slowest)) $(PKG))

# What a new contributor runs first.
check-short:
	$(step) 30m scripts/unprivileged.sh go test -short -vet off -p $(P) $(PKG)

check-long:
	$(call gotest,120m,-timeout 60m -tags long -count 1,$(PKG))

# With fault points, only the tests that need them. check-tags-long runs the whole packages, except for ep, which takes longest.
check-tags:
	$(call gotest,15m,-timeout 8m -vet off -tags faultpoint -run 'FaultPoints|^TestFailover',$(filter-out $(points),$(call tagged,faultpoint)))
	$(call gotest,15m,-timeout 8m -vet off -tags faultpoint,$(points))
	$(call gotest,15m,-timeout 8m -vet off -tags noasm,$(call tagged,noasm))

check-tags-long:
	$(call gotest,120m,-timeout 60m -tags 'faultpoint long',$(filter-out ./ep,$(call tagged,faultpoint)))
	$(call gotest,120m,-timeout 60m -tags 'faultpoint long' -run FaultPoints,$(filter ./ep,$(call tagged,faultpoint)))
	$(call gotest,120m,-timeout 60m -tags 'noasm long',$(call tagged,noasm))

check-race:
	$(call gotest,90m,-timeout 40m -race -short,$(concurrent),--needs gcc)

# The examples run their short tests only: at full size their model arithmetic would take most of the time.
check-race-long:
	$(call gotest,180m,-timeout 170m -race -tags long,$(filter-out ./examples/%,$(concurrent)),--needs gcc)
	$(call gotest,20m,-timeout 10m -race -short,$(filter ./examples/%,$(concurrent)),--needs gcc)

# Without -fuzzminimizetime, a slow target spends all its time minimizing inputs.
check-fuzz:
	@found=; for dir in $(call having,^func Fuzz); do \
		for target in $$(sed -n 's/^func \(Fuzz[A-Za-z0-9_]*\)(.*/\1/p' $$dir/*_test.go); do \
			found=1; \
			scripts/step.sh fuzz 60m go test -run '^$$' -fuzz "^$$target\$$" -fuzztime $(FUZZTIME) -fuzzminimizetime 100x $$dir || exit; \
		done; \
	done; \
	[ -n "$$found" ] || scripts/step.sh fuzz 1m sh -c 'echo "there are no fuzz targets"; exit 77'
