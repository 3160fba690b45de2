// Functions of the host that stand in for kernels on the simulated driver.
#pragma once

#include <cuda.h>

#include <cstdio>
#include <exception>
#include <functional>

// These are in the driver's controls.cpp.
extern "C" CUresult serry_test_launch(CUstream stream, bool (*run)(void*), void (*destroy)(void*), void* argument);
extern "C" CUresult serry_test_load_lazily();
extern "C" uint64_t serry_test_backing(uint64_t address, uint64_t size);

namespace bed {

// on_host returns where the host finds a range of device memory.
inline void* on_host(const void* p, size_t size) {
  return reinterpret_cast<void*>(serry_test_backing(reinterpret_cast<uint64_t>(p), size));
}

// launch puts a function on a stream. It runs as late as a kernel may, on any thread. An exception becomes a sticky error.
inline CUresult launch(CUstream stream, std::function<void()> kernel) {
  using Kernel = std::function<void()>;
  const auto run = [](void* f) {
    try {
      (*static_cast<Kernel*>(f))();
      return true;
    } catch (const std::exception& error) {
      std::fprintf(stderr, "a simulated kernel has failed: %s\n", error.what());
      return false;
    }
  };
  return serry_test_launch(
      stream, run, [](void* f) { delete static_cast<Kernel*>(f); }, new Kernel(std::move(kernel)));
}

} // namespace bed
