// What tests in Go, C and Python call to inspect and disturb the test driver.
#include "memory.h"

using namespace sim;

// serry_test_counts fills eight counters: launches; bytes copied through the host, within a GPU, and between GPUs; allocations;
// device-wide synchronisations; GPUDirect flushes; and allocations that are not freed.
EXPORT void serry_test_counts(Counts* counts) {
  std::lock_guard lock(state.mutex);
  *counts = state.counts;
}

// serry_test_fail lets a function succeed so many times, and then return code so many times, or always if times is negative. Code 0
// cancels that.
EXPORT void serry_test_fail(const char* function, int code, int after, int times) {
  std::lock_guard lock(state.mutex);
  if (code) state.failures[function] = {static_cast<CUresult>(code), after, times};
  else state.failures.erase(function);
}

// serry_test_poison gives the current context a sticky error.
EXPORT CUresult serry_test_poison() {
  ENTER(kContext);
  current()->sticky = CUDA_ERROR_ILLEGAL_ADDRESS;
  return CUDA_SUCCESS;
}

// serry_test_hold stops a stream of the current context after its present work, until the gate is released.
EXPORT CUresult serry_test_hold(CUstream stream, std::shared_ptr<bool>** gate) {
  ENTER(kContext);
  *gate = new std::shared_ptr<bool>(new bool(false));
  return enqueue(stream, {{}, {}, **gate});
}

EXPORT void serry_test_release(std::shared_ptr<bool>* gate) {
  std::lock_guard lock(state.mutex);
  **gate = true;
  delete gate;
  state.gates.notify_all();
}

// serry_test_backing returns where the host finds a range of device memory, or 0 if a part of it is not mapped.
EXPORT uint64_t serry_test_backing(uint64_t address, uint64_t size) {
  std::lock_guard lock(state.mutex);
  for (uint64_t at = address; at < address + size; at = mapping_at(at)->end)
    if (!mapping_at(at)) return 0;
  return address + kArena;
}
