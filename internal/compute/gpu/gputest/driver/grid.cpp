// Runs the threads of a launch, in orders that are as unkind as a GPU's may be.
//
// The blocks of an ordinary kernel run last to first. Those of a kernel that waits start in order, as on a GPU, but only a few are
// resident together, and the newest runs first. So a block that waits for a later one hangs.
#include "grid.h"

#include <sys/mman.h>
#include <ucontext.h>

#include <algorithm>
#include <random>

#include "memory.h"

namespace sim {

constexpr size_t kResidentBlocks = 3, kStackBytes = 256 << 10, kSharedBytes = 1024;

// Stacks are switched with the compiler's own setjmp, which unlike swapcontext makes no system call.
using Place = void* [5];
[[noreturn, gnu::noinline]] static void jump(Place to) { __builtin_longjmp(to, 1); }

[[gnu::noinline]] static void switch_stacks(Place from, Place to) {
  if (!__builtin_setjmp(from)) jump(to);
}

// Stop says why a thread or a warp does not run.
enum Stop : unsigned { kReady, kInExchange, kAtBarrier, kFinished };

// Warp has a fiber for each thread. It is used again when they have finished.
struct Warp {
  struct {
    Place place;
    bool started;
    Stop stop;
  } threads[kWarp] = {};
  unsigned round = 0, values[2][kWarp];
  char* stacks =
      static_cast<char*>(mmap(nullptr, kWarp* kStackBytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));

  ~Warp() { munmap(stacks, kWarp * kStackBytes); }
};

struct Block {
  Index index;
  std::vector<std::unique_ptr<Warp>> warps; // null before its start and after its end
  std::vector<Stop> stops;
  std::vector<char> shared = std::vector<char>(kSharedBytes, '\xa5');
};

struct Grid {
  const Kernel& kernel;
  int gpu;
  Index blocks;
  unsigned threads;
  const void* parameter;
  std::shared_ptr<races::Detector> detector;
  uint64_t started = 0;
  size_t shared_bytes = 0;
  std::deque<Block> resident; // the newest first
};

static auto& idle_warps = *new std::vector<std::unique_ptr<Warp>>;

// What is running.
static struct {
  Grid* grid;
  Block* block;
  Warp* warp;
  Place abort, scheduler;
  CUresult result;
  bool rests; // a thread has let the other streams run
} now;

void fault(CUresult code, const char* what, uint64_t address) {
  fprintf(stderr, "test driver: kernel %s, block (%u, %u), thread %u: %s %#lx\n", now.grid->kernel.name, blockIdx.x, blockIdx.y,
          threadIdx.x, what, address);
  now.result = code;
  jump(now.abort);
}

void trap() { fault(CUDA_ERROR_LAUNCH_FAILED, "trap", 0); }

void* outside(uint64_t address, size_t size, size_t alignment, bool write) {
  if (address % alignment) fault(CUDA_ERROR_MISALIGNED_ADDRESS, "misaligned access to", address);
  if (void* p = mapped_address(address, size)) return state.counts.host_bytes += size, p;
  fault(CUDA_ERROR_ILLEGAL_ADDRESS, write ? "illegal write to" : "illegal read of", address);
}

uint64_t declare_shared(size_t size) {
  now.grid->shared_bytes = std::min(size, kSharedBytes);
  return 0;
}

void* shared(uint64_t address, size_t size, bool write) {
  if (address % size || address + size > now.grid->shared_bytes) fault(CUDA_ERROR_ILLEGAL_ADDRESS, "bad access to shared memory", address);
  if (races::on) races::access(1ull << 63 | uint64_t{blockIdx.x} << 32 | address, size, write, false);
  return &now.block->shared[address];
}

static void stop_thread(Stop why) {
  auto& thread = now.warp->threads[threadIdx.x % kWarp];
  thread.stop = why;
  switch_stacks(thread.place, now.scheduler);
}

const unsigned* exchange(unsigned mask, unsigned value) {
  if (!now.grid->kernel.warps || mask != 0xffffffff) fault(CUDA_ERROR_LAUNCH_FAILED, "a shuffle needs all lanes, not", mask);
  unsigned* values = now.warp->values[now.warp->round % 2];
  values[threadIdx.x % kWarp] = value;
  stop_thread(kInExchange);
  return values;
}

void barrier() { stop_thread(kAtBarrier); }

void give_way() {
  if (now.grid->kernel.waits) stop_thread(kReady);
}

void suspend() {
  now.rests = now.grid->kernel.waits;
  give_way();
}

void dawdle() {
  static std::minstd_rand random(getpid());
  if (random() % 16 == 0) suspend();
}

uint64_t nanoseconds() {
  return setting("TIMER", 1) * std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count();
}

static void fiber() {
  for (;;) {
    now.grid->kernel.run(now.grid->parameter);
    stop_thread(kFinished);
  }
}

[[gnu::noinline]] static void start_fiber(unsigned lane) {
  static ucontext_t context;
  getcontext(&context);
  context.uc_stack = {now.warp->stacks + lane * kStackBytes, 0, kStackBytes - 128 * lane}; // their tops share no cache set
  makecontext(&context, fiber, 0);
  if (!__builtin_setjmp(now.scheduler)) setcontext(&context);
}

// run_warp runs a warp until it has finished, has come to a barrier, or gives way.
static Stop run_warp(Warp& warp, unsigned first) {
  for (now.warp = &warp;; warp.round++) {
    unsigned stopped[kFinished + 1] = {};
    for (unsigned lane = 0; lane < kWarp; lane++) {
      auto& thread = warp.threads[lane];
      threadIdx.x = first + lane;
      if (thread.stop == kReady && std::exchange(thread.started, true)) switch_stacks(now.scheduler, thread.place);
      else if (thread.stop == kReady) start_fiber(lane);
      stopped[thread.stop]++;
    }
    if (stopped[kReady]) return kReady;
    if (!stopped[kInExchange]) return stopped[kAtBarrier] ? kAtBarrier : kFinished;
    if (stopped[kInExchange] != kWarp) fault(CUDA_ERROR_LAUNCH_FAILED, "only some lanes shuffle, in the warp of thread", first);
    for (auto& thread : warp.threads) thread.stop = kReady;
  }
}

static std::unique_ptr<Warp> new_warp() {
  if (idle_warps.empty()) return std::make_unique<Warp>();
  auto warp = std::move(idle_warps.back());
  idle_warps.pop_back();
  for (auto& thread : warp->threads) thread.stop = kReady;
  return warp;
}

// run_block gives each warp a turn, the last first, and reports whether the block has finished.
static bool run_block(Block& block) {
  now.block = &block, blockIdx = block.index;
  for (;;) {
    for (size_t w = block.warps.size(); w-- > 0;) {
      if (block.stops[w] != kReady) continue;
      if (!block.warps[w]) block.warps[w] = new_warp();
      block.stops[w] = run_warp(*block.warps[w], w * kWarp);
      if (block.stops[w] == kFinished) idle_warps.push_back(std::move(block.warps[w]));
    }
    if (std::ranges::contains(block.stops, kReady)) return false;
    if (!std::ranges::contains(block.stops, kAtBarrier)) return true;
    if (races::on) races::block_barrier();
    for (size_t w = 0; w < block.warps.size(); w++) {
      if (!block.warps[w]) continue;
      block.stops[w] = kReady;
      for (auto& thread : block.warps[w]->threads) thread.stop = thread.stop == kAtBarrier ? kReady : thread.stop;
    }
  }
}

// run_blocks reports whether the grid has finished.
[[gnu::noinline]] static bool run_blocks(Grid& grid) {
  const uint64_t all = uint64_t{grid.blocks.x} * grid.blocks.y;
  const size_t warps = grid.threads / kWarp;
  for (int idle_turns = 0; !now.rests && idle_turns < 4; idle_turns++) {
    while (grid.started < all && grid.resident.size() < kResidentBlocks) {
      const uint64_t i = grid.kernel.waits ? grid.started++ : all - ++grid.started;
      blockIdx = {unsigned(i % grid.blocks.x), unsigned(i / grid.blocks.x), 0};
      if (grid.kernel.warps) grid.resident.push_front({blockIdx, std::vector<std::unique_ptr<Warp>>(warps), std::vector(warps, kReady)});
      else
        for (threadIdx.x = 0; threadIdx.x < grid.threads; threadIdx.x++) grid.kernel.run(grid.parameter);
    }
    for (auto block = grid.resident.begin(); block != grid.resident.end();) {
      if (run_block(*block)) block = grid.resident.erase(block), idle_turns = 0;
      else ++block;
    }
    if (grid.resident.empty() && grid.started == all) return true;
  }
  return false;
}

std::shared_ptr<Grid> new_grid(const Kernel& kernel, int gpu, Index blocks, unsigned threads, const void* parameter) {
  const auto detector = kernel.warps && blocks.y == 1 && setting("RACES", 0) ? races::new_detector(blocks.x, threads) : nullptr;
  return std::make_shared<Grid>(kernel, gpu, blocks, threads, parameter, detector);
}

CUresult run_grid(Grid& grid) {
  now.grid = &grid, now.rests = false;
  races::current = grid.detector.get(), races::on = races::current;
  running_gpu = 1u << grid.gpu, gridDim = grid.blocks, blockDim = {grid.threads, 1, 1};
  if (!__builtin_setjmp(now.abort)) now.result = run_blocks(*now.grid) ? CUDA_SUCCESS : CUDA_ERROR_NOT_READY;
  return now.result;
}

} // namespace sim
