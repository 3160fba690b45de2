// Copies and fills. Their ranges are checked when they are enqueued, and again when they run.
#include "memory.h"

namespace sim {

// reachable reports whether a GPU can copy from or to a range of device memory. Like CUDA, it stages a copy through the host if
// cuMemAlloc memory belongs to another GPU.
static bool reachable(uint64_t address, uint64_t size, int gpu, bool write, bool running = true) {
  if (size > kArena) return false;
  for (uint64_t at = address; at < address + size;) {
    Mapping* m = mapping_at(at);
    bool checked = m && (m->kind == kMapped || (m->kind == kLegacy && running)); // nothing warns of an exporter's death
    if (!m || (checked && !((write ? page_of(at).writers : page_of(at).readers) >> gpu & 1))) return false;
    at = m->end;
  }
  return true;
}

static void* bytes_at(uint64_t address) { return reinterpret_cast<void*>(in_arena(address) ? address + kArena : address); }

static void count_copy(uint64_t dst, uint64_t src, uint64_t size, int gpu) {
  Mapping *to = mapping_at(dst), *from = mapping_at(src);
  auto direct = [&](Mapping* m) { return m && page_of(m->start).readers >> gpu & 1; };
  if (!direct(to) || !direct(from)) state.counts.host_bytes += size;
  else if (to->physical->gpu != from->physical->gpu) state.counts.peer_bytes += size;
  else state.counts.device_bytes += size;
}

} // namespace sim

using namespace sim;

CUresult cuMemcpyAsync(CUdeviceptr dst, CUdeviceptr src, size_t size, CUstream stream) {
  ENTER(kContext);
  count_call(state.calls.copies);
  int gpu = current()->gpu;
  bool pinned_dst = pinned_address(dst, 1), pinned_src = pinned_address(src, 1);
  auto valid = [=](bool running) {
    return (in_arena(dst) ? reachable(dst, size, gpu, true, running) : !pinned_dst || pinned_address(dst, size)) &&
           (in_arena(src) ? reachable(src, size, gpu, false, running) : !pinned_src || pinned_address(src, size));
  };
  if (!dst || !src || !valid(false) || (dst < src + size && src < dst + size)) return CUDA_ERROR_INVALID_VALUE;
  count_copy(dst, src, size, gpu);
  return enqueue(stream, {{}, [=] {
                            if (!valid(true)) return CUDA_ERROR_ILLEGAL_ADDRESS;
                            memcpy(bytes_at(dst), bytes_at(src), size);
                            return CUDA_SUCCESS;
                          }});
}

CUresult cuMemsetD8Async(CUdeviceptr dst, unsigned char value, size_t size, CUstream stream) {
  ENTER(kContext);
  int gpu = current()->gpu;
  if (!reachable(dst, size, gpu, true)) return CUDA_ERROR_INVALID_VALUE;
  return enqueue(stream, {{}, [=] {
                            if (!reachable(dst, size, gpu, true)) return CUDA_ERROR_ILLEGAL_ADDRESS;
                            memset(bytes_at(dst), value, size);
                            return CUDA_SUCCESS;
                          }});
}
