# The units of make test-long, which scripts/long.py runs as make check-STEP with UNIT set, and for a Go package also PKG.

# $(call units,NAMES,SETUP,alone or shared) prints a line for each unit. SETUP is the step that installs what they need.
units = @$(if $(strip $(1)),printf '%s $(2) $(3)\n' $(1))
python_units = $(addprefix pylong:,$(shell grep -lE '$(long_mark)' $(1)/tests/test_*.py))
go_units = $(addprefix $(1):,$(filter $(call having,^func (Test|Fuzz|Example)),$(sort $(2))))

# Only what has long tests is a unit. make test and make race run the rest.
long_mark = (mark|ranks)\.long|rdma_devices|\blong[(]|(@|=|= )long\b
with_long_tests = $(call having,long\.(Only|Enabled))
with_more_races = $(with_long_tests) $(call having,testing\.Short)

# The engines come first, because they change most often.
long-units:
	$(call units,$(call python_units,bindings/vllm),with-vllm,alone)
	$(call units,$(call python_units,bindings/sglang),with-sglang,alone)
	$(call units,$(foreach dir,bindings/engines bindings/mooncake docs,$(call python_units,$(dir))),with-engines,alone)
	$(call units,$(call python_units,deploy),with-cluster,alone)
	$(call units,$(foreach dir,bindings/python bindings/deep_ep bindings/streams,$(call python_units,$(dir))),python,shared)
	$(call units,$(call go_units,long,$(with_long_tests)),python,shared)
	$(call units,$(call go_units,tags-long,$(call tagged,faultpoint) $(call tagged,noasm)),python,shared)
	$(call units,$(call go_units,race-long,$(filter $(with_more_races),$(concurrent))),python,shared)
	$(call units,kimi race brief-fuzz cross wheels rdma devices torches,python,alone)

check-kimi:
	$(call gotest,70m,-timeout 60m -tags long -count 1 -v -run TestKimiLayout,./ep/moe)

check-brief-fuzz:
	+@$(submake) check-fuzz FUZZTIME=10000x

check-pylong:
	$(call pytest,90m,long,$(dir $(UNIT)),$(UNIT))

check-with-vllm: check-python
	$(step) 30m --needs build/venv/.ours scripts/vllm.sh
	$(step) 10m --needs build/vllm/.vllm scripts/kv-consumers.sh
	$(step) 10m --needs build/vllm/.vllm scripts/nixl.sh

check-with-sglang: check-python
	$(step) 30m --needs build/venv/.ours scripts/sglang.sh
	$(step) 10m scripts/routers.sh

check-with-engines: check-with-vllm check-with-sglang
	$(step) 10m --needs build/venv/.ours scripts/mooncake.sh
	$(step) 10m scripts/sglang-router.sh
	$(step) 20m scripts/helm.sh

check-with-cluster: check-with-engines
	$(step) 10m scripts/kubernetes.sh
	$(step) 10m scripts/promtool.sh
	$(step) 60m scripts/images.sh
