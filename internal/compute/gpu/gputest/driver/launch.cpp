// Modules and kernels. A module's PTX only says which kernels it has. What runs is the translation of the PTX that build.sh has made.
#include <sys/mman.h>
#include <ucontext.h>

#include <random>

#include "memory.h"

struct CUmod_st {
  CUcontext context;
  std::string ptx;
  std::set<std::string> loaded; // like CUDA by default, the driver loads each kernel when it is first asked for
};

struct CUfunc_st {
  CUcontext context;
  const sim::Kernel* kernel;
};

namespace sim {

static auto& registered() {
  static auto& all = *new std::map<std::string, const Kernel*>;
  return all;
}

Kernel::Kernel(const char* name, size_t size, void (*run)(const void*), bool warps, bool waits)
    : name(name), size(size), run(run), warps(warps), waits(waits) {
  registered()[name] = this;
}

// Stacks are switched with the compiler's own setjmp, which unlike swapcontext makes no system call.
using Place = void* [5];
[[noreturn, gnu::noinline]] static void jump(Place to) { __builtin_longjmp(to, 1); }

[[gnu::noinline]] static void switch_stacks(Place from, Place to) {
  if (!__builtin_setjmp(from)) jump(to);
}

constexpr int kWarp = 32;

// Sleeper is the stack of a kernel that waits.
struct Sleeper {
  Place place;
  bool started = false;
  char stack[64 << 10];
};

// The kernel that is running. Each lane of a warp is a fiber, which runs from one shuffle to the next.
static struct {
  const Kernel* kernel;
  const void* parameter;
  Place abort, scheduler;
  CUresult fault;
  Sleeper* sleeper; // null unless the kernel waits
  struct {
    Place place;
    char* stack;
    bool started, finished;
  } lanes[kWarp];
  int lane;
  unsigned round, values[2][kWarp];
} now;

[[noreturn]] static void fault(CUresult code, const char* what, uint64_t address) {
  fprintf(stderr, "test driver: kernel %s, block (%u, %u), thread %u: %s %#lx\n", now.kernel->name, blockIdx.x, blockIdx.y, threadIdx.x,
          what, address);
  now.fault = code;
  for (auto& lane : now.lanes) lane.started = false;
  jump(now.abort);
}

void trap() { fault(CUDA_ERROR_LAUNCH_FAILED, "trap", 0); }

void* outside(uint64_t address, size_t size, size_t alignment, bool write) {
  if (address % alignment) fault(CUDA_ERROR_MISALIGNED_ADDRESS, "misaligned access to", address);
  if (void* p = mapped_address(address, size)) return state.counts.host_bytes += size, p;
  fault(CUDA_ERROR_ILLEGAL_ADDRESS, write ? "illegal write to" : "illegal read of", address);
}

unsigned shuffle_xor(unsigned mask, unsigned value, int lane_mask) {
  if (!now.kernel->warps || mask != 0xffffffff) fault(CUDA_ERROR_LAUNCH_FAILED, "a shuffle needs all lanes, not", mask);
  unsigned* values = now.values[now.round % 2];
  int lane = now.lane;
  values[lane] = value;
  switch_stacks(now.lanes[lane].place, now.scheduler);
  return values[(lane ^ lane_mask) % kWarp];
}

static void fiber() {
  for (auto& lane = now.lanes[now.lane];;) {
    now.kernel->run(now.parameter);
    lane.finished = true;
    switch_stacks(lane.place, now.scheduler);
  }
}

[[gnu::noinline]] static void start_fiber() {
  constexpr size_t kStack = 256 << 10;
  auto& lane = now.lanes[now.lane];
  if (!lane.stack) lane.stack = new char[kStack + 64 * kWarp] + 64 * now.lane;
  lane.started = true;
  static ucontext_t context;
  getcontext(&context);
  context.uc_stack = {lane.stack, 0, kStack};
  makecontext(&context, fiber, 0);
  if (!__builtin_setjmp(now.scheduler)) setcontext(&context);
}

static void run_warp(unsigned first) {
  for (int finished = 0; finished < kWarp; now.round++) {
    for (now.lane = 0; now.lane < kWarp; now.lane++) {
      auto& lane = now.lanes[now.lane];
      threadIdx.x = first + now.lane;
      lane.finished = false;
      if (lane.started) switch_stacks(now.scheduler, lane.place);
      else start_fiber();
      finished += lane.finished;
    }
    if (finished % kWarp) fault(CUDA_ERROR_LAUNCH_FAILED, "some lanes returned while others shuffle, in the warp of thread", first);
  }
}

// Blocks run last to first, so that a kernel cannot depend on their order unnoticed.
[[gnu::noinline]] static void run_grid() {
  for (blockIdx.y = gridDim.y; blockIdx.y-- > 0;)
    for (blockIdx.x = gridDim.x; blockIdx.x-- > 0;)
      for (unsigned t = 0; t < blockDim.x; t += now.kernel->warps ? kWarp : 1) {
        threadIdx.x = t;
        if (now.kernel->warps) run_warp(t);
        else now.kernel->run(now.parameter);
      }
}

uint64_t nanoseconds() { return std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count(); }

void suspend() {
  if (!now.sleeper) return;
  now.fault = CUDA_ERROR_NOT_READY;
  switch_stacks(now.sleeper->place, now.abort);
}

void dawdle() {
  static std::minstd_rand random(getpid());
  if (random() % 16 == 0) suspend();
}

[[gnu::noinline]] static void resume(Sleeper& sleeper) {
  if (std::exchange(sleeper.started, true)) jump(sleeper.place);
  static ucontext_t context;
  getcontext(&context);
  context.uc_stack = {sleeper.stack, 0, sizeof sleeper.stack};
  void (*const run)() = [] { now.kernel->run(now.parameter), jump(now.abort); };
  makecontext(&context, run, 0);
  setcontext(&context);
}

static CUresult run_kernel(const CUfunc_st& f, Index grid, Index block, const void* parameter, Sleeper* sleeper) {
  now.sleeper = sleeper, threadIdx = blockIdx = {};
  now.kernel = f.kernel, now.parameter = parameter, now.fault = CUDA_SUCCESS;
  running_gpu = 1u << f.context->gpu, gridDim = grid, blockDim = block;
  if (!__builtin_setjmp(now.abort)) now.sleeper ? resume(*now.sleeper) : run_grid();
  return now.fault;
}

} // namespace sim

using namespace sim;

CUresult cuModuleLoadData(CUmodule* module, const void* image) {
  ENTER(kContextUnsafe);
  std::string ptx = static_cast<const char*>(image);
  size_t target = ptx.find(".target sm_");
  if (target == ptx.npos || atoi(&ptx[target + 11]) > setting("CAPABILITY", 90)) return CUDA_ERROR_INVALID_PTX;
  if (CUresult r = synchronise_locked(current())) return r;
  *module = new CUmod_st{current(), ptx};
  state.counts.allocations++;
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule module, const char* name) {
  ENTER(kContext);
  if (module->context != current()) return CUDA_ERROR_INVALID_HANDLE;
  auto k = registered().find(name);
  if (k == registered().end() || module->ptx.find(std::string(".entry ") + name + "(") == std::string::npos) return CUDA_ERROR_NOT_FOUND;
  if (module->loaded.insert(name).second)
    if (CUresult r = synchronise_locked(current())) return r;
  if (k->second->waits) start_gpu_thread();
  *function = new CUfunc_st{current(), k->second};
  return CUDA_SUCCESS;
}

CUresult cuLaunchKernel(CUfunction f, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x, unsigned block_y,
                        unsigned block_z, unsigned shared, CUstream stream, void** parameters, void** extra) {
  ENTER(kContext);
  if (!f || f->context != current()) return CUDA_ERROR_INVALID_HANDLE;
  if (!grid_x || grid_x >> 31 || !grid_y || grid_y >> 16 || !block_x || block_x > 1024) return CUDA_ERROR_INVALID_VALUE;
  if (grid_z != 1 || block_y != 1 || block_z != 1 || shared || extra || (f->kernel->warps && block_x % kWarp))
    return CUDA_ERROR_NOT_SUPPORTED;
  if (f->kernel->waits && grid_x * grid_y * block_x != 1) return CUDA_ERROR_NOT_SUPPORTED;
  std::shared_ptr<Sleeper> sleeper; // each launch of a graph copies this while it is null
  auto* first = static_cast<const char*>(parameters[0]);
  state.counts.launches++;
  if (!setting("KERNELS", 1)) return enqueue(stream, {{}, [] { return CUDA_SUCCESS; }});
  return enqueue(stream, {{}, [=, parameter = std::vector<char>(first, first + f->kernel->size)]() mutable {
                            if (f->kernel->waits && !sleeper) sleeper.reset(new Sleeper);
                            return run_kernel(*f, {grid_x, grid_y, 1}, {block_x, 1, 1}, parameter.data(), sleeper.get());
                          }});
}
