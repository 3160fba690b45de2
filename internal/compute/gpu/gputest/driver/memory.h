// The bookkeeping of device memory.
#pragma once

#include <unistd.h>

#include "state.h"

namespace sim {

// Physical is an allocation. It is a memfd, so that other processes can map it, and its last bytes are a Trailer.
struct Physical {
  ~Physical();
  int fd, gpu;
  uint64_t size;
  bool exportable = false, rdma = true;
  bool charged = false; // it counts against this process's GPU memory
};

enum Kind { kAllocated, kMapped, kLegacy };

struct Mapping {
  Kind kind;
  uint64_t start, end; // the valid bytes
  uint64_t range; // the address range that it is in
  std::shared_ptr<Physical> physical;
  CUcontext context; // null for kMapped
  uint64_t id;
  int opened = 1; // for kLegacy
  std::string exporter; // for kLegacy: the exporter's descriptor, in /proc
};

inline auto& mappings = *new std::map<uint64_t, Mapping>; // by start

inline bool in_arena(uint64_t address) { return arena && address - arena < kArena; }
inline Page& page_of(uint64_t address) { return pages[(address - arena) / kPage]; }
inline uint64_t round_up(uint64_t n) { return (n + kPage - 1) / kPage * kPage; }

Mapping* mapping_at(uint64_t address);

// reserve returns the lowest free address range, so that addresses are reused as soon as a real driver would. It returns 0 if none is.
uint64_t reserve(uint64_t size);
Mapping* map(Kind kind, uint64_t range, uint64_t start, uint64_t size, std::shared_ptr<Physical> physical);
void unmap(Mapping& m);
void allow(const Mapping& m, int gpu, bool read, bool write);

} // namespace sim
