// What tests in Go, C and Python call to inspect and disturb the test driver.
#include <algorithm>

#include "memory.h"

using namespace sim;

// serry_test_counts fills eight counters: launches; bytes copied through the host, within a GPU, and between GPUs; allocations;
// device-wide synchronisations; GPUDirect flushes; and allocations that are not freed.
EXPORT void serry_test_counts(Counts* counts) {
  std::lock_guard lock(state.mutex);
  *counts = state.counts;
}

// serry_test_calls fills six counters: all calls; event queries; blocking waits; copies; imports; and unmappings.
EXPORT void serry_test_calls(uint64_t* counts) {
  const Calls& c = state.calls;
  for (auto* n : {&c.all, &c.polls, &c.waits, &c.copies, &c.imports, &c.unmaps}) *counts++ = *n;
}

// serry_test_launch puts a function of the host on a stream, in place of a kernel. It must not call the driver. If it returns false, the
// context gets the sticky error of a failed assertion. destroy is called once it cannot run any more, which in a graph is not at once.
EXPORT CUresult serry_test_launch(CUstream stream, bool (*run)(void*), void (*destroy)(void*), void* argument) {
  const std::shared_ptr<void> kept(argument, destroy);
  ENTER(kContext);
  return enqueue(stream, {{}, [=] { return run(kept.get()) ? CUDA_SUCCESS : CUDA_ERROR_ASSERT; }});
}

// serry_test_load_lazily stands for the load of a program's kernel at its first launch, which waits for all work in the context. It
// only waits until no stream is held, and runs no work, because that would hide the missing waits which late work is meant to show.
EXPORT CUresult serry_test_load_lazily() {
  ENTER(kContext);
  const auto is_held = [](const std::shared_ptr<Stream>& s) {
    return s->context == current() && std::ranges::any_of(s->pending, [](const Operation& o) { return o.gate && !*o.gate; });
  };
  while (std::ranges::any_of(state.busy, is_held)) state.gates.wait_for(state.mutex, std::chrono::milliseconds(1));
  return CUDA_SUCCESS;
}

// serry_test_work puts work on a stream of the current context that ends so many nanoseconds from now.
EXPORT CUresult serry_test_work(CUstream stream, int64_t nanoseconds) {
  ENTER(kContext);
  return enqueue(stream, {{}, {}, {}, std::chrono::steady_clock::now() + std::chrono::nanoseconds(nanoseconds)});
}

// serry_test_fail lets a function succeed so many times, and then return code so many times, or always if times is negative. Code 0
// cancels that. The code SIGKILL, which is no CUresult, kills the process instead.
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

// cuStreamWaitValue32_v2 stops a stream until a word in pinned memory is at least 1. Only tests use it, and only in that way.
EXPORT CUresult cuStreamWaitValue32_v2(CUstream stream, uint64_t address, uint32_t value, unsigned flags) {
  ENTER(kContext);
  const auto* word = static_cast<const volatile uint32_t*>(pinned_address(address, 4));
  if (!word || value != 1 || flags) return CUDA_ERROR_INVALID_VALUE;
  return enqueue(stream, {{}, {}, word});
}

// serry_test_backing returns where the host finds a range of device memory, or 0 if a part of it is not mapped.
EXPORT uint64_t serry_test_backing(uint64_t address, uint64_t size) {
  std::lock_guard lock(state.mutex);
  for (uint64_t at = address; at < address + size; at = mapping_at(at)->end)
    if (!mapping_at(at)) return 0;
  return address + kArena;
}
