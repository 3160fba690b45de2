// Finds two threads of a launch that access a byte without an order, which the one schedule of grid.cpp would hide.
//
// Barriers order the threads of a block. A fence before a strong write, and an acquire or a fence after a strong read, order blocks.
// Scopes are not told apart, a warp shares what its threads have acquired, and only thread 0 of a block can release.
// Of a byte's readers it remembers two: the last, and one from the highest block.
#include <array>
#include <span>
#include <unordered_map>

#include "grid.h"

namespace sim::races {

struct Access {
  uint32_t time; // 0: none
  uint16_t block, thread : 15, strong : 1;
};

// Knowledge says, for each block, up to which time the accesses of all its threads and of its thread 0 have happened before.
struct Knowledge {
  std::map<uint16_t, std::array<uint32_t, 2>> blocks;

  void add(const Knowledge& other) {
    for (auto [block, times] : other.blocks) {
      auto& own = blocks[block];
      own = {std::max(own[0], times[0]), std::max(own[1], times[1])};
    }
  }

  bool covers(const Access& a) const {
    const auto found = blocks.find(a.block);
    return found != blocks.end() && (a.time <= found->second[0] || (a.thread == 0 && a.time <= found->second[1]));
  }
};

struct Detector {
  static constexpr uint64_t kPageBytes = 512;
  struct Byte {
    Access writer, readers[2];
  };
  struct Warp {
    Knowledge acquired, observed, released;
    uint32_t barrier;
  };

  unsigned warps_in_block;
  std::vector<Warp> warps;
  std::unordered_map<uint64_t, std::array<Byte, kPageBytes>> pages;
  std::unordered_map<uint64_t, Knowledge> words;
  uint32_t time = 0;

  Warp& warp() { return warps[blockIdx.x * warps_in_block + threadIdx.x / kWarp]; }

  bool conflicts(const Access& earlier, const Access& a) {
    if (!earlier.time || (earlier.strong && a.strong)) return false;
    const bool same_warp = earlier.block == a.block && earlier.thread / kWarp == a.thread / kWarp;
    return !(same_warp && (earlier.thread == a.thread || earlier.time <= warp().barrier)) && !warp().acquired.covers(earlier);
  }
};

std::shared_ptr<Detector> new_detector(unsigned blocks, unsigned threads) {
  return std::make_shared<Detector>(threads / kWarp, std::vector<Detector::Warp>(blocks * threads / kWarp));
}

void access(uint64_t address, size_t size, bool write, bool strong) {
  Detector& d = *current;
  const Access a = {++d.time, uint16_t(blockIdx.x), uint16_t(threadIdx.x), strong};
  const uint64_t offset = address % d.kPageBytes;
  for (auto& byte : std::span(d.pages[address / d.kPageBytes]).subspan(offset, std::min(size, d.kPageBytes - offset))) {
    if (d.conflicts(byte.writer, a) || (write && (d.conflicts(byte.readers[0], a) || d.conflicts(byte.readers[1], a))))
      fault(CUDA_ERROR_LAUNCH_FAILED, "a race with another thread at", address);
    (write ? byte.writer : byte.readers[0]) = a;
    if (!write && a.block >= byte.readers[1].block) byte.readers[1] = a;
  }
}

void observe(uint64_t address, bool acquire) {
  auto& warp = current->warp();
  (acquire ? warp.acquired : warp.observed).add(current->words[address]);
}

void publish(uint64_t address, bool keeps_earlier) {
  Knowledge& word = current->words[address];
  if (!keeps_earlier) word = {};
  if (threadIdx.x == 0) word.add(current->warp().released);
}

void fence() {
  auto& warp = current->warp();
  warp.acquired.add(warp.observed);
  warp.released = warp.acquired;
  warp.released.blocks[blockIdx.x][1] = current->time;
}

void warp_barrier() {
  if (threadIdx.x % kWarp == 0) current->warp().barrier = current->time;
}

void block_barrier() {
  const auto warps = std::span(current->warps).subspan(blockIdx.x * current->warps_in_block, current->warps_in_block);
  Knowledge all;
  all.blocks[blockIdx.x] = {current->time, current->time};
  for (auto& warp : warps) all.add(warp.acquired);
  for (auto& warp : warps) warp.acquired = all;
}

} // namespace sim::races
