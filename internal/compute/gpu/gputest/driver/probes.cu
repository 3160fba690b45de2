// Kernels with which the test driver itself is tested.

struct ProbeParams {
  unsigned long long dst, src;
};

SERRY_KERNEL(probe_increment, ProbeParams) {
  unsigned long long i = (blockIdx.y * gridDim.x + blockIdx.x) * blockDim.x + threadIdx.x;
  *global<unsigned>(p.dst + 4 * i) = *global_const<unsigned>(p.src + 4 * i) + 1;
}

SERRY_WARP_KERNEL(probe_warp_sum, ProbeParams) {
  unsigned long long i = blockIdx.x * blockDim.x + threadIdx.x;
  unsigned sum = *global_const<unsigned>(p.src + 4 * i);
  for (int lanes = 16; lanes > 0; lanes /= 2) sum += __shfl_xor_sync(0xffffffff, sum, lanes);
  *global<unsigned>(p.dst + 4 * i) = sum;
}

SERRY_WARP_KERNEL(probe_diverge, ProbeParams) {
  if (threadIdx.x % 2) __shfl_xor_sync(0xffffffff, 0, 1);
}
