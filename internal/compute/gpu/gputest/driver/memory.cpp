// Device memory, virtual memory management and pinned host memory.
#include "memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>

namespace sim {

struct Trailer {
  char magic[8];
  int gpu;
  bool rdma;
};

struct Pinned {
  uint64_t size;
  bool registered;
  bool mapped = true;
};

constexpr char kMagic[8] = "serrygp";
static auto& ranges = *new std::map<uint64_t, uint64_t>; // reserved addresses, and their sizes
static auto& handles = *new std::map<CUmemGenericAllocationHandle, std::shared_ptr<Physical>>;
static auto& pinned = *new std::map<uint64_t, Pinned>;
static uint64_t used[32], last_id;

Physical::~Physical() {
  close(fd);
  if (charged) used[gpu] -= size, state.counts.live--;
}

// create fills the first 16 MiB with bytes that are NaN in every float format. Filling more would only cost time and memory.
static std::shared_ptr<Physical> create(int gpu, uint64_t size, bool rdma) {
  if (size > kArena || used[gpu] + size > static_cast<uint64_t>(setting("MEMORY", 32ll << 30))) return nullptr;
  int fd = memfd_create("serry-test-gpu", MFD_CLOEXEC);
  if (fd < 0) return nullptr;
  auto p = std::shared_ptr<Physical>(new Physical{fd, gpu, size, false, rdma, true});
  used[gpu] += size, state.counts.live++, state.counts.allocations++;
  static auto& garbage = *new std::vector<uint16_t>(32 << 10, 0x7fff);
  Trailer trailer = {{}, gpu, rdma};
  memcpy(trailer.magic, kMagic, sizeof kMagic);
  for (uint64_t at = 0; at < std::min<uint64_t>(size, 16 << 20); at += 64 << 10)
    if (pwrite(fd, garbage.data(), std::min<uint64_t>(size - at, 64 << 10), at) < 0) return nullptr;
  return pwrite(fd, &trailer, sizeof trailer, size) == sizeof trailer ? p : nullptr;
}

// adopt takes a descriptor of another process's allocation. It returns null if that is something else.
static std::shared_ptr<Physical> adopt(int fd) {
  struct stat st;
  Trailer t;
  if (fstat(fd, &st) == 0 && pread(fd, &t, sizeof t, st.st_size - sizeof t) == sizeof t && !memcmp(t.magic, kMagic, sizeof kMagic))
    return std::shared_ptr<Physical>(new Physical{fd, t.gpu, st.st_size - sizeof t, false, t.rdma});
  close(fd);
  return nullptr;
}

template <class Map> static auto at_or_before(Map& m, uint64_t address) {
  auto i = m.upper_bound(address);
  return i == m.begin() ? m.end() : --i;
}

Mapping* mapping_at(uint64_t address) {
  auto m = at_or_before(mappings, address);
  return m != mappings.end() && address < m->second.end ? &m->second : nullptr;
}

void* pinned_address(uint64_t address, size_t size) {
  auto p = at_or_before(pinned, address);
  return p != pinned.end() && address + size <= p->first + p->second.size ? reinterpret_cast<void*>(address) : nullptr;
}

void* mapped_address(uint64_t address, size_t size) {
  void* p = pinned_address(address, size);
  if (!p) return nullptr;
  const Pinned& range = at_or_before(pinned, address)->second;
  return range.mapped && (!range.registered || setting("HOST_POINTERS", 1)) ? p : nullptr;
}

uint64_t reserve(uint64_t size) {
  uint64_t at = arena;
  for (auto [start, taken] : ranges) {
    if (at + size + kPage <= start) break;
    at = start + taken + kPage;
  }
  if (size > kArena || at + size > arena + kArena) return 0;
  ranges[at] = size;
  return at;
}

Mapping* map(Kind kind, uint64_t range, uint64_t start, uint64_t size, std::shared_ptr<Physical> physical) {
  uint64_t first = start / kPage * kPage;
  if (mmap(reinterpret_cast<void*>(first + kArena), physical->size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, physical->fd, 0) ==
      MAP_FAILED)
    abort();
  for (uint64_t a = first; a < start + size; a += kPage) page_of(a) = {start, start + size, 0, 0};
  return &(mappings[start] = {kind, start, start + size, range, physical, kind == kMapped ? nullptr : current(), ++last_id});
}

void unmap(Mapping& m) {
  uint64_t first = m.start / kPage * kPage;
  mmap(reinterpret_cast<void*>(first + kArena), m.physical->size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED, -1,
       0);
  for (uint64_t a = first; a < m.end; a += kPage) page_of(a) = {};
  if (m.kind != kMapped) ranges.erase(m.range);
  mappings.erase(uint64_t{m.start});
}

void allow(const Mapping& m, int gpu, bool read, bool write) {
  for (uint64_t a = m.start / kPage * kPage; a < m.end; a += kPage) {
    Page& p = page_of(a);
    p.readers = (p.readers & ~(1u << gpu)) | read << gpu;
    p.writers = (p.writers & ~(1u << gpu)) | write << gpu;
  }
}

// whole_mappings returns the mappings of cuMemMap that make up exactly this range, or nothing.
static std::vector<Mapping*> whole_mappings(uint64_t address, uint64_t size) {
  std::vector<Mapping*> all;
  for (uint64_t at = address; at != address + size; at = all.back()->end) {
    Mapping* m = mapping_at(at);
    if (!m || m->kind != kMapped || m->start != at || m->end > address + size) return {};
    all.push_back(m);
  }
  return all;
}

struct Export {
  int pid, fd;
  uint64_t offset, size, inode;
};

static uint64_t inode_of(int fd) {
  struct stat st;
  return fstat(fd, &st) ? 0 : st.st_ino;
}

static int legacy_mappings;

void revoke_dead_exports() {
  if (!legacy_mappings) return;
  struct stat st;
  for (auto& [_, m] : mappings)
    if (m.kind == kLegacy && (stat(m.exporter.c_str(), &st) || st.st_ino != inode_of(m.physical->fd)))
      allow(m, m.context->gpu, false, false);
}

} // namespace sim

using namespace sim;

// A small allocation is not aligned to a host page, as most of a real driver's are not.
CUresult cuMemAlloc_v2(CUdeviceptr* address, size_t size) {
  ENTER(kContextUnsafe);
  if (!size) return CUDA_ERROR_INVALID_VALUE;
  uint64_t offset = size < kPage / 2 ? 512 : 0;
  auto physical = size <= kArena ? create(current()->gpu, (offset + size + 4095) / 4096 * 4096, true) : nullptr;
  uint64_t range = physical ? reserve(round_up(physical->size)) : 0;
  if (!range) return CUDA_ERROR_OUT_OF_MEMORY;
  *address = range + offset;
  allow(*map(kAllocated, range, *address, size, physical), current()->gpu, true, true);
  return CUDA_SUCCESS;
}

CUresult cuMemFree_v2(CUdeviceptr address) {
  ENTER(kContextUnsafe);
  if (CUresult r = synchronise_locked(current())) return r;
  Mapping* m = mapping_at(address);
  if (!m || m->kind != kAllocated || m->start != address) return CUDA_ERROR_INVALID_VALUE;
  unmap(*m);
  return CUDA_SUCCESS;
}

// serry_test_memory gives the bytes that this process has allocated on the GPU of the current context.
EXPORT CUresult serry_test_memory(uint64_t* bytes) {
  ENTER(kContext);
  *bytes = used[current()->gpu];
  return CUDA_SUCCESS;
}

CUresult cuMemHostAlloc(void** p, size_t size, unsigned) {
  ENTER(kContextUnsafe);
  *p = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (*p == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  memset(*p, 0x7f, std::min<size_t>(size, 1 << 20));
  pinned[reinterpret_cast<uint64_t>(*p)] = {size, false};
  state.counts.allocations++, state.counts.live++;
  return CUDA_SUCCESS;
}

EXPORT CUresult cuMemFreeHost(void* p) {
  ENTER(kContextUnsafe);
  if (CUresult r = synchronise_locked(current())) return r;
  auto i = pinned.find(reinterpret_cast<uint64_t>(p));
  if (i == pinned.end() || i->second.registered) return CUDA_ERROR_INVALID_VALUE;
  munmap(p, i->second.size);
  pinned.erase(i);
  state.counts.live--;
  return CUDA_SUCCESS;
}

CUresult cuMemHostRegister_v2(void* p, size_t size, unsigned flags) {
  ENTER(kContextUnsafe);
  auto address = reinterpret_cast<uint64_t>(p);
  if (!p || !size || in_arena(address)) return CUDA_ERROR_INVALID_VALUE;
  auto i = at_or_before(pinned, address + size - 1);
  if (i != pinned.end() && i->first + i->second.size > address) return CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED;
  pinned[address] = {size, true, (flags & CU_MEMHOSTREGISTER_DEVICEMAP) != 0};
  state.counts.allocations++;
  return CUDA_SUCCESS;
}

EXPORT CUresult cuMemHostUnregister(void* p) {
  ENTER(kContextUnsafe);
  if (CUresult r = synchronise_locked(current())) return r;
  auto i = pinned.find(reinterpret_cast<uint64_t>(p));
  if (i == pinned.end() || !i->second.registered) return CUDA_ERROR_HOST_MEMORY_NOT_REGISTERED;
  pinned.erase(i);
  return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationGranularity(size_t* granularity, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
  ENTER(kInit);
  *granularity = kPage;
  return setting("VMM", 1) ? CUDA_SUCCESS : CUDA_ERROR_NOT_SUPPORTED;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t size, const CUmemAllocationProp* p, unsigned long long flags) {
  ENTER(kContextUnsafe);
  if (!setting("VMM", 1)) return CUDA_ERROR_NOT_SUPPORTED;
  if (flags || !size || size % kPage || p->type != CU_MEM_ALLOCATION_TYPE_PINNED || p->location.type != CU_MEM_LOCATION_TYPE_DEVICE)
    return CUDA_ERROR_INVALID_VALUE;
  if (!valid_device(p->location.id) || (p->allocFlags.gpuDirectRDMACapable && !setting("RDMA", 1))) return CUDA_ERROR_INVALID_DEVICE;
  auto physical = create(state.visible[p->location.id], size, p->allocFlags.gpuDirectRDMACapable);
  if (!physical) return CUDA_ERROR_OUT_OF_MEMORY;
  physical->exportable = p->requestedHandleTypes & CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
  handles[*handle = ++last_id] = physical;
  return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  ENTER(kInit);
  return handles.erase(handle) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemAddressReserve(CUdeviceptr* address, size_t size, size_t, CUdeviceptr, unsigned long long flags) {
  ENTER(kInit);
  if (flags || !size || size % kPage) return CUDA_ERROR_INVALID_VALUE;
  return (*address = reserve(size)) ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t size) {
  ENTER(kInit);
  auto r = ranges.find(address);
  auto m = mappings.lower_bound(address);
  if (r == ranges.end() || r->second != size || (m != mappings.end() && m->first < address + size)) return CUDA_ERROR_INVALID_VALUE;
  ranges.erase(r);
  return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t offset, CUmemGenericAllocationHandle handle, unsigned long long flags) {
  ENTER(kInit);
  auto h = handles.find(handle);
  auto r = at_or_before(ranges, address);
  if (flags || h == handles.end() || address % kPage || r == ranges.end() || address + size > r->first + r->second)
    return CUDA_ERROR_INVALID_VALUE;
  if (offset || size != h->second->size) return size > h->second->size ? CUDA_ERROR_INVALID_VALUE : CUDA_ERROR_NOT_SUPPORTED;
  for (uint64_t a = address; a < address + size; a += kPage)
    if (page_of(a).end) return CUDA_ERROR_INVALID_VALUE;
  map(kMapped, r->first, address, size, h->second);
  return CUDA_SUCCESS;
}

// CUDA allows a change of mappings to wait for the GPU.
static CUresult before_mapping() { return setting("MAPPING_WAITS", 0) && current() ? synchronise_locked(current()) : CUDA_SUCCESS; }

// By default cuMemUnmap does not wait: pending work that uses the range will fault.
CUresult cuMemUnmap(CUdeviceptr address, size_t size) {
  ENTER(kInit);
  count_call(state.calls.unmaps);
  if (CUresult r = before_mapping()) return r;
  auto all = whole_mappings(address, size);
  for (Mapping* m : all) unmap(*m);
  return all.empty() ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemSetAccess(CUdeviceptr address, size_t size, const CUmemAccessDesc* access, size_t count) {
  ENTER(kInit);
  if (CUresult r = before_mapping()) return r;
  auto all = whole_mappings(address, size);
  for (Mapping* m : all)
    for (auto a = access; a < access + count; a++) {
      if (!valid_device(a->location.id) || !peers(state.visible[a->location.id], m->physical->gpu)) return CUDA_ERROR_INVALID_DEVICE;
      if (a->flags == CU_MEM_ACCESS_FLAGS_PROT_READ && !setting("READ_ONLY", 1)) return CUDA_ERROR_INVALID_VALUE;
      allow(*m, state.visible[a->location.id], a->flags & 1, a->flags & 2);
    }
  return all.empty() ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemExportToShareableHandle(void* fd, CUmemGenericAllocationHandle handle, CUmemAllocationHandleType type, unsigned long long) {
  ENTER(kInit);
  auto h = handles.find(handle);
  if (h == handles.end() || !h->second->exportable || type != CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR) return CUDA_ERROR_INVALID_VALUE;
  return (*static_cast<int*>(fd) = dup(h->second->fd)) < 0 ? CUDA_ERROR_OUT_OF_MEMORY : CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle* handle, void* fd, CUmemAllocationHandleType) {
  ENTER(kContextUnsafe);
  count_call(state.calls.imports);
  auto physical = adopt(fcntl(reinterpret_cast<intptr_t>(fd), F_DUPFD_CLOEXEC, 0));
  if (!physical) return CUDA_ERROR_INVALID_VALUE;
  if (ordinal_of(physical->gpu) < 0 && !setting("IMPORT_HIDDEN", 0)) return CUDA_ERROR_INVALID_DEVICE;
  handles[*handle = ++last_id] = physical;
  state.counts.allocations++;
  return CUDA_SUCCESS;
}

// The simulated DMA-BUF is a file that holds the address and the size.
CUresult cuMemGetHandleForAddressRange(void* fd, CUdeviceptr address, size_t size, CUmemRangeHandleType, unsigned long long) {
  ENTER(kContext);
  if (!setting("DMABUF", 1)) return CUDA_ERROR_NOT_SUPPORTED;
  if (!in_arena(address) || !size || size > kArena - (address - arena) || (address | size) % getpagesize()) return CUDA_ERROR_INVALID_VALUE;
  for (uint64_t a = address / kPage * kPage; a < address + size; a += kPage)
    if (!page_of(a).end || !mapping_at(page_of(a).start)->physical->rdma) return CUDA_ERROR_INVALID_VALUE;
  uint64_t range[] = {address, size};
  int file = *static_cast<int*>(fd) = memfd_create("serry-test-dmabuf", 0);
  return write(file, range, sizeof range) == sizeof range ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuIpcGetMemHandle(CUipcMemHandle* handle, CUdeviceptr address) {
  ENTER(kContext);
  Mapping* m = mapping_at(address);
  if (!m || m->kind != kAllocated) return CUDA_ERROR_INVALID_VALUE;
  Export e = {getpid(), m->physical->fd, m->start - m->range, m->end - m->start, inode_of(m->physical->fd)};
  *handle = {};
  memcpy(handle, &e, sizeof e);
  return CUDA_SUCCESS;
}

CUresult cuIpcOpenMemHandle_v2(CUdeviceptr* address, CUipcMemHandle handle, unsigned) {
  ENTER(kContextUnsafe);
  Export e;
  memcpy(&e, &handle, sizeof e);
  if (e.pid == getpid()) return CUDA_ERROR_INVALID_CONTEXT;
  std::string path = "/proc/" + std::to_string(e.pid) + "/fd/" + std::to_string(e.fd);
  struct stat st;
  if (stat(path.c_str(), &st) || st.st_ino != e.inode) return CUDA_ERROR_INVALID_HANDLE;
  for (auto& [start, m] : mappings)
    if (m.kind == kLegacy && m.context == current() && inode_of(m.physical->fd) == e.inode)
      return m.opened++, *address = start, CUDA_SUCCESS;
  auto physical = adopt(open(path.c_str(), O_RDWR | O_CLOEXEC));
  if (!physical) return CUDA_ERROR_INVALID_HANDLE;
  if (ordinal_of(physical->gpu) < 0 || !peers(current()->gpu, physical->gpu)) return CUDA_ERROR_PEER_ACCESS_UNSUPPORTED;
  uint64_t range = reserve(round_up(physical->size));
  if (!range) return CUDA_ERROR_OUT_OF_MEMORY;
  Mapping* m = map(kLegacy, range, *address = range + e.offset, e.size, physical);
  m->exporter = path;
  allow(*m, current()->gpu, true, true);
  legacy_mappings++, state.counts.allocations++;
  return CUDA_SUCCESS;
}

CUresult cuIpcCloseMemHandle(CUdeviceptr address) {
  ENTER(kContextUnsafe);
  if (CUresult r = synchronise_locked(current())) return r;
  Mapping* m = mapping_at(address);
  if (!m || m->kind != kLegacy || m->start != address) return CUDA_ERROR_INVALID_VALUE;
  if (--m->opened == 0) unmap(*m), legacy_mappings--;
  return CUDA_SUCCESS;
}

CUresult cuMemGetAddressRange_v2(CUdeviceptr* start, size_t* size, CUdeviceptr address) {
  ENTER(kContext);
  Mapping* m = mapping_at(address);
  if (!m) return CUDA_ERROR_NOT_FOUND;
  *start = m->start, *size = m->end - m->start;
  return CUDA_SUCCESS;
}

CUresult cuPointerSetAttribute(const void*, CUpointer_attribute which, CUdeviceptr address) {
  ENTER(kContext);
  Mapping* m = mapping_at(address);
  if (!m || which != CU_POINTER_ATTRIBUTE_SYNC_MEMOPS) return CUDA_ERROR_INVALID_VALUE;
  return m->kind == kMapped ? CUDA_ERROR_NOT_SUPPORTED : CUDA_SUCCESS;
}

CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute* which, void** values, CUdeviceptr address) {
  ENTER(setting("POINTER_NEEDS_CONTEXT", 0) ? kContext : kInit);
  Mapping* m = mapping_at(address);
  uint64_t start = 0, size = 0;
  unsigned type = m ? CU_MEMORYTYPE_DEVICE : 0;
  if (m && m->kind != kMapped) {
    start = m->start, size = m->end - m->start;
  } else if (auto r = at_or_before(ranges, address); r != ranges.end() && address < r->first + r->second) {
    start = r->first, size = r->second;
  } else if (pinned_address(address, 1)) {
    auto p = at_or_before(pinned, address);
    start = p->first, size = p->second.size, type = CU_MEMORYTYPE_HOST;
  }
  for (unsigned i = 0; i < count; i++) {
    auto set = [&]<class T>(T value) { *static_cast<T*>(values[i]) = value; };
    switch (which[i]) {
      case CU_POINTER_ATTRIBUTE_CONTEXT: set(m ? m->context : nullptr); break;
      case CU_POINTER_ATTRIBUTE_MEMORY_TYPE: set(type); break;
      case CU_POINTER_ATTRIBUTE_BUFFER_ID: set(m ? m->id : 0); break;
      case CU_POINTER_ATTRIBUTE_IS_MANAGED: set(0u); break;
      case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL: set(m ? ordinal_of(m->physical->gpu) : type ? 0 : -2); break;
      case CU_POINTER_ATTRIBUTE_RANGE_START_ADDR: set(start); break;
      case CU_POINTER_ATTRIBUTE_RANGE_SIZE: set(size); break;
      case CU_POINTER_ATTRIBUTE_MAPPED: set(type != 0); break;
      default: return CUDA_ERROR_INVALID_VALUE;
    }
  }
  return CUDA_SUCCESS;
}
