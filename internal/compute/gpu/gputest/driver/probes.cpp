// Kernels with which the test driver itself is tested. Each thread has one element of 4 bytes.
#include "device.h"

namespace probes {

struct Parameter {
  uint64_t dst, src;
};

static uint64_t offset() { return 4ull * ((blockIdx.y * gridDim.x + blockIdx.x) * blockDim.x + threadIdx.x); }
static unsigned load(const void* p) { return *sim::translate<unsigned, false>(static_cast<const Parameter*>(p)->src + offset()); }
static void store(const void* p, unsigned v) { *sim::translate<unsigned, true>(static_cast<const Parameter*>(p)->dst + offset()) = v; }

static void increment(const void* p) { store(p, load(p) + 1); }

static void warp_sum(const void* p) {
  unsigned sum = load(p);
  for (int lanes = 16; lanes > 0; lanes /= 2) sum += sim::exchange(0xffffffff, sum)[threadIdx.x % 32 ^ lanes];
  store(p, sum);
}

static void diverge(const void*) {
  if (threadIdx.x % 2) sim::exchange(0xffffffff, 0);
}

static sim::Kernel entries[] = {{"probe_increment", sizeof(Parameter), increment, false},
                                {"probe_warp_sum", sizeof(Parameter), warp_sum, true},
                                {"probe_diverge", sizeof(Parameter), diverge, true}};

} // namespace probes
