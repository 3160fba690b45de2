// Runs a step of lanes.ptx for all ranks in one process, with an H100's grids, and watches the last rank.
// The kernels have no barrier and no atomic. So if no two threads of a launch conflict on a byte, all schedules agree.
// Usage: step RANKS TOKENS MAX_TOKENS HIDDEN LOCAL_EXPERTS TOP_K FP8 [reused]
#include <sys/mman.h>
#include <ucontext.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <map>
#include <numeric>
#include <random>
#include <string>
#include <vector>

#include "device.h"
using u64 = uint64_t;
using u32 = uint32_t;

struct Params {
  u64 box, sibling, mailbox, part_bytes;
  u32 rank, phase;
  u64 x, ids, weights, out, scales, counts, stats, sources, ranges, outcome, active, timeout, layer;
  u32 ranks, tokens, max_tokens, top_k, id_columns, local, hidden, fp8, column_major, stats_size;
};
struct Entry {
  void (*run)(const void*);
  bool warps;
};
static auto& kernels() {
  static std::map<std::string, Entry> all;
  return all;
}
sim::Kernel::Kernel(const char* name, size_t, void (*run)(const void*), bool warps, bool) { kernels()[name + 11] = {run, warps}; }

constexpr u64 kBase = 0xc0000000, kRoom = 16ull << 30, kMany = ~0u, kTable = 3 << 19;
struct Shadow {
  u32 writer, reader;
};
static Shadow* shadow;
static u64 top = kBase, host_end, own_start, own_end;
static struct { u64 races, local, wide, narrow, strong, host; } seen;
static u64 take(u64 n) { return (top += n = (n + 255) & ~255ull) - n; }
template <class T> static T* at(u64 address) { return reinterpret_cast<T*>(address); }

void sim::note(u64 address, unsigned size, bool write, bool strong) {
  const u32 me = blockIdx.x * blockDim.x + threadIdx.x + 1;
  bool race = false;
  for (Shadow *s = shadow + (address - kBase), *end = s + size; s < end; s++) {
    race |= (s->writer && s->writer != me) || (write && s->reader && s->reader != me);
    if (write) s->writer = me;
    else s->reader = !s->reader || s->reader == me ? me : kMany;
  }
  seen.races += race;
  if (address < host_end) seen.host++;
  else if (address >= own_start && address < own_end) seen.local += size == 16 ? 16 : 0;
  else if (strong) seen.strong += threadIdx.x % 32 == 0;
  else size == 16 ? seen.wide += 16 : seen.narrow++;
}

// The 32 threads of a warp are fibers, which take turns at each shuffle.
static Entry running;
static Params params;
static void* places[33][5];
static unsigned lane, turn, finished, values[2][32];
[[gnu::noinline]] static void jump(int to) { __builtin_longjmp(places[to], 1); }
[[gnu::noinline]] static void pass(int from, int to) {
  if (!__builtin_setjmp(places[from])) jump(to);
}
static void fiber() {
  for (;;) pass(lane, 32), running.run(&params), finished++;
}
[[gnu::noinline]] static void start_fiber() {
  static ucontext_t context;
  getcontext(&context), context.uc_stack = {new char[66000], 0, 66000}, makecontext(&context, fiber, 0);
  if (!__builtin_setjmp(places[32])) setcontext(&context);
}
unsigned sim::shuffle_xor(unsigned, unsigned value, int mask) {
  unsigned* all = values[turn % 2];
  all[lane] = value, pass(lane, 32);
  return all[(lane ^ mask) % 32];
}

static void launch(const char* name, const Params& p, u32 warps) {
  running = kernels()[name], params = p, seen = {}, sim::fences = 0;
  blockDim.x = warps ? 256 : 1, gridDim.x = warps ? std::min((warps + 7) / 8, 8u * 132) : 1;
  for (blockIdx.x = 0; blockIdx.x < gridDim.x; blockIdx.x++)
    for (u32 t = 0; t < blockDim.x; t += running.warps ? 32 : 1) {
      if (!running.warps) threadIdx.x = t, running.run(&params);
      else
        for (finished = 0; finished < 32; turn++)
          for (lane = 0; lane < 32; lane++) threadIdx.x = t + lane, pass(32, lane);
    }
  if (!sim::watching) return;
  printf("%-6s %4u blocks, %lu races, %lu fences; local rows %.2f MB; peers: rows %.2f MB, %lu small loads, %lu strong loads; host %lu\n",
         name, gridDim.x, seen.races, sim::fences, seen.local / 1e6, seen.wide / 1e6, seen.narrow, seen.strong, seen.host);
  madvise(shadow, kRoom * sizeof(Shadow), MADV_DONTNEED);
}

static float widen(uint16_t v) { return __builtin_bit_cast(float, u32(v) << 16); }
static uint16_t narrow(float v) {
  u32 f = __builtin_bit_cast(u32, v);
  return (f + 0x7fff + (f >> 16 & 1)) >> 16;
}

int main(int argc, char** argv) {
  const u32 n = atoi(argv[1]), tokens = atoi(argv[2]), most = atoi(argv[3]), h = atoi(argv[4]), local = atoi(argv[5]), k = atoi(argv[6]),
            fp8 = atoi(argv[7]);
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  if (mmap(at<void>(kBase), kRoom, 3, flags | MAP_FIXED_NOREPLACE, -1, 0) == MAP_FAILED) return 2;
  shadow = static_cast<Shadow*>(mmap(nullptr, kRoom * sizeof(Shadow), 3, flags, -1, 0));
  for (lane = 0; lane < 32; lane++) start_fiber();
  const u64 host = take(1024 * n), part = 2ull * most * std::min(k, local) * h, rows = u64(local) * n * most;
  host_end = top;
  std::vector<Params> out(n), back(n);
  std::mt19937 random(1);
  std::vector<u64> experts(n * local);
  std::iota(experts.begin(), experts.end(), 0);
  for (u32 r = 0; r < n; r++) {
    own_start = top;
    Params& p = out[r] = {take(kTable + (n + 1) * part),
                          take(kTable),
                          host + 1024 * r,
                          part,
                          r,
                          0,
                          take(2 * tokens * h),
                          take(8 * tokens * k),
                          take(4 * tokens * k),
                          take(2 * rows * h),
                          take(rows * h / 32),
                          take(4 * local),
                          take(4 * local),
                          take(4 * rows),
                          take(8 * local * n),
                          take(4 + 4 * tokens * (k + 1)),
                          0,
                          0,
                          0,
                          n,
                          tokens,
                          most,
                          k,
                          k,
                          local,
                          h,
                          fp8,
                          1,
                          4};
    back[r] = p, back[r].x = fp8 ? take(2 * rows * h) : p.out, back[r].out = take(2 * tokens * h), own_end = top;
    for (u32 i = 0; i < tokens * h; i++) at<uint16_t>(p.x)[i] = narrow(random() / 4e9f - 0.5f);
    for (u32 i = 0; i < tokens * k; i++) at<float>(p.weights)[i] = random() / 4e9f;
    for (u32 t = 0; t < tokens; t++)
      std::shuffle(experts.begin(), experts.end(), random), memcpy(at<u64>(p.ids) + t * k, experts.data(), 8 * k);
  }
  for (Params& p : out) { // each lane begins in a session, as after adopt
    u64 *page = at<u64>(p.mailbox + 512), *state = at<u64>(p.box + 256 + 4 * 4096 + 8 * 16384);
    state[0] = p.mailbox + 512, state[3] = page[16] = 3, state[12] = 1, state[13] = state[22] = (1 << n) - 1, state[23] = 255ull << 32;
    for (u32 r = 0; r < n; r++) state[4 + r] = page[17 + r] = ~0ull, state[14 + r] = out[r].box, at<u64>(p.box)[11 + r] = 1;
  }
  const u32 own = tokens * ((2 * h + 511) / 512), all = n * most * ((2 * h + 2047) / 2048);
  const struct {
    const char* name;
    u32 phase, warps;
  } order[] = {{"stage", 0, n * local + tokens * k + own},
               {"seal", 0, 0},
               {"gate", 1, 0},
               {"gather", 1, all},
               {"pack", 2, all},
               {"seal", 2, 0},
               {"gate", 3, 0},
               {"sum", 3, own},
               {"check", 3, 0}};
  for (auto [name, phase, warps] : order)
    for (u32 r = 0; r < n; r++) {
      Params p = (phase < 2 ? out : back)[r];
      p.phase = phase, sim::watching = r == n - 1;
      if (argc > 8 && !strcmp(name, "sum")) at<u64>(out[0].box)[11 + n - 1] = 2; // rank 0 has claimed that part for a replacement
      launch(name, p, warps);
    }
  u64 wrong = 0;
  for (u32 r = 0; r < n && !fp8; r++)
    for (u32 i = 0; i < tokens * h && *at<u32>(out[r].outcome); i++) {
      float sum = 0;
      for (u32 j = 0; j < k; j++) sum += widen(at<uint16_t>(out[r].x)[i]) * at<float>(out[r].weights)[i / h * k + j];
      wrong += narrow(sum) != at<uint16_t>(back[r].out)[i];
    }
  printf("contributors on the first rank %#x, on the last %#x\n", *at<u32>(out[0].outcome), *at<u32>(out[n - 1].outcome));
  if (!fp8) printf("%lu wrong sums\n", wrong);
}
