// A launch of a kernel. grid.cpp runs its threads, and races.cpp watches them.
#pragma once

#include "state.h"

namespace sim {

constexpr unsigned kWarp = 32;

struct Grid;
std::shared_ptr<Grid> new_grid(const Kernel& kernel, int gpu, Index blocks, unsigned threads, const void* parameter);

// run_grid returns CUDA_ERROR_NOT_READY if the kernel waits, and must then be called again.
CUresult run_grid(Grid& grid);

// fault ends the running kernel.
[[noreturn]] void fault(CUresult code, const char* what, uint64_t address);

namespace races {

// Detector has the accesses of one launch. current is that of the running kernel, while races::on.
struct Detector;
std::shared_ptr<Detector> new_detector(unsigned blocks, unsigned threads);
inline Detector* current;

// block_barrier is called once all threads of the current block have come to a barrier.
void block_barrier();

} // namespace races
} // namespace sim
