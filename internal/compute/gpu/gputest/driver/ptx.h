// The PTX instructions that serry's kernels use, as "Parallel Thread Execution ISA" defines them. ptx2cpp generates the calls.
//
// Every register has 64 bits. An instruction of a narrower type reads only the low bits, so the others may hold anything.
#pragma once

#include <concepts>
#include <type_traits>

#include "device.h"

#define INSTRUCTION [[gnu::always_inline]] inline void

namespace ptx {

using Bits = uint64_t;
using u8 = uint8_t;
using u16 = uint16_t;
using u32 = uint32_t;
using u64 = uint64_t;
using s16 = int16_t;
using s32 = int32_t;
using s64 = int64_t;
using b16 = u16;
using b32 = u32;
using b64 = u64;
using f32 = float;
using f64 = double;
using pred = u8; // only its lowest bit counts

// kUnwritten is the value of a register before its first write.
constexpr Bits kUnwritten = 0xa5a5a5a5a5a5a5a5;

template <class T>
concept Integer = std::is_integral_v<T>;
template <class T>
concept Unsigned = std::is_unsigned_v<T>;

// Raw is the unsigned type that holds the bits of an unsigned or floating-point T. Signed loads, which extend the sign, are not defined.
template <class T>
requires(!std::is_signed_v<T> || std::is_floating_point_v<T>) using Raw =
    std::conditional_t<std::is_same_v<T, f32>, u32, std::conditional_t<std::is_same_v<T, f64>, u64, T>>;

// ---- Moves ----

template <class T> INSTRUCTION Mov(Bits& d, Bits a) { d = a; }
template <class T> INSTRUCTION Selp(Bits& d, Bits a, Bits b, Bits p) { d = p & 1 ? a : b; }
template <Unsigned To, Unsigned From> INSTRUCTION Cvt(Bits& d, Bits a) { d = To(From(a)); }
template <Unsigned T> INSTRUCTION Unpack(Bits& low, Bits& high, Bits a) { low = a, high = T(a) >> 4 * sizeof(T); }
template <std::same_as<b32> T> INSTRUCTION Mov(Bits& d, Bits low, Bits high) { d = u16(low) | high << 16; }
template <std::same_as<b64> T> INSTRUCTION Mov(Bits& d, Bits low, Bits high) { d = u32(low) | high << 32; }

// Bfi inserts the low n bits of a into b.
template <Unsigned T> INSTRUCTION Bfi(Bits& d, Bits a, Bits b, Bits at, Bits n) {
  const Bits field = u8(n) < 64 ? (1ull << u8(n)) - 1 : ~0ull;
  d = u8(at) < 64 ? (b & ~(field << u8(at))) | (a & field) << u8(at) : b;
}

// Each digit of selector picks one of the eight bytes of b and a. Its highest bit asks for that byte's sign instead.
template <std::same_as<b32> T> INSTRUCTION Prmt(Bits& d, Bits a, Bits b, Bits selector) {
  const u64 bytes = b << 32 | u32(a);
  d = 0;
  for (int i = 0; i < 4; i++) {
    const unsigned digit = selector >> 4 * i & 15, byte = bytes >> 8 * (digit & 7) & 255;
    d |= Bits{digit & 8 ? (byte >> 7) * 255 : byte} << 8 * i;
  }
}

// ---- Warps and blocks ----

template <std::same_as<b32> T> INSTRUCTION ShflSyncIdx(Bits& d, Bits& in_range, Bits a, Bits lane, Bits clamp, Bits members) {
  if (u32(clamp) != 31) __builtin_trap(); // segments of a warp are not simulated
  d = sim::exchange(members, a)[lane % 32], in_range = 1;
}

template <std::same_as<b32> T> INSTRUCTION ShflSyncBfly(Bits& d, Bits& in_range, Bits a, Bits lane_mask, Bits clamp, Bits members) {
  ShflSyncIdx<T>(d, in_range, a, threadIdx.x ^ lane_mask, clamp, members);
}

template <std::same_as<b32> T> INSTRUCTION VoteSyncBallot(Bits& d, Bits p, Bits members) {
  const unsigned* votes = sim::exchange(members, (p & 1) << threadIdx.x % 32);
  u32 all = 0;
  for (int lane = 0; lane < 32; lane++) all |= votes[lane];
  d = all;
}

template <class T> INSTRUCTION VoteSyncAny(Bits& d, Bits p, Bits members) { VoteSyncBallot<b32>(d, p, members), d = d != 0; }
template <class = void> INSTRUCTION BarSync(Bits) { sim::barrier(); }
template <class = void> INSTRUCTION BarWarpSync(Bits members) {
  sim::exchange(members, 0);
  if (sim::races::on) sim::races::warp_barrier();
}

// ---- Integers ----

template <Integer T> INSTRUCTION Add(Bits& d, Bits a, Bits b) { d = a + b; }
template <Integer T> INSTRUCTION Sub(Bits& d, Bits a, Bits b) { d = a - b; }
template <Integer T> INSTRUCTION Neg(Bits& d, Bits a) { d = -a; }
template <Integer T> INSTRUCTION MulLo(Bits& d, Bits a, Bits b) { d = a * b; }
template <Integer T> INSTRUCTION MadLo(Bits& d, Bits a, Bits b, Bits c) { d = a * b + c; }
template <Integer T> INSTRUCTION MulWide(Bits& d, Bits a, Bits b) { d = Bits(T(a)) * Bits(T(b)); }
template <Unsigned T> INSTRUCTION Div(Bits& d, Bits a, Bits b) { d = T(b) ? T(a) / T(b) : kUnwritten; }
template <Unsigned T> INSTRUCTION Rem(Bits& d, Bits a, Bits b) { d = T(b) ? T(a) % T(b) : kUnwritten; }
template <Integer T> INSTRUCTION Min(Bits& d, Bits a, Bits b) { d = T(a) < T(b) ? a : b; }
template <Integer T> INSTRUCTION Max(Bits& d, Bits a, Bits b) { d = T(a) > T(b) ? a : b; }
template <Integer T> INSTRUCTION And(Bits& d, Bits a, Bits b) { d = a & b; }
template <Integer T> INSTRUCTION Or(Bits& d, Bits a, Bits b) { d = a | b; }
template <Integer T> INSTRUCTION Xor(Bits& d, Bits a, Bits b) { d = a ^ b; }
template <Integer T> INSTRUCTION Not(Bits& d, Bits a) { d = ~a; }
template <Unsigned T> INSTRUCTION Shl(Bits& d, Bits a, Bits n) { d = u32(n) < 8 * sizeof(T) ? a << u32(n) : 0; }
template <Unsigned T> INSTRUCTION Shr(Bits& d, Bits a, Bits n) { d = u32(n) < 8 * sizeof(T) ? T(a) >> u32(n) : 0; }
template <std::same_as<b32> T> INSTRUCTION ShfLWrap(Bits& d, Bits low, Bits high, Bits n) { d = (high << 32 | u32(low)) << n % 32 >> 32; }
template <Unsigned T> INSTRUCTION Popc(Bits& d, Bits a) { d = __builtin_popcountll(T(a)); }
template <std::same_as<u32> T> INSTRUCTION BfindShiftamt(Bits& d, Bits a) { d = u32(a) ? __builtin_clz(u32(a)) : ~0u; }
template <std::same_as<b32> T> INSTRUCTION Brev(Bits& d, Bits a) {
  d = 0;
  for (int i = 0; i < 32; i++) d |= (a >> i & 1) << (31 - i);
}

template <Integer T> INSTRUCTION SetpEq(Bits& p, Bits a, Bits b) { p = T(a) == T(b); }
template <Integer T> INSTRUCTION SetpNe(Bits& p, Bits a, Bits b) { p = T(a) != T(b); }
template <Integer T> INSTRUCTION SetpLt(Bits& p, Bits a, Bits b) { p = T(a) < T(b); }
template <Integer T> INSTRUCTION SetpLe(Bits& p, Bits a, Bits b) { p = T(a) <= T(b); }
template <Integer T> INSTRUCTION SetpGt(Bits& p, Bits a, Bits b) { p = T(a) > T(b); }
template <Integer T> INSTRUCTION SetpGe(Bits& p, Bits a, Bits b) { p = T(a) >= T(b); }

// ---- Floating point, rounded to nearest even ----

template <std::floating_point T> [[gnu::always_inline]] inline T value_of(Bits a) { return __builtin_bit_cast(T, Raw<T>(a)); }

// A GPU's single-precision arithmetic returns one NaN, whatever the operands were.
[[gnu::always_inline]] inline Bits bits_of(f32 x) { return x != x ? 0x7fffffff : __builtin_bit_cast(u32, x); }
[[gnu::always_inline]] inline Bits bits_of(f64 x) { return __builtin_bit_cast(u64, x); }

template <class T> INSTRUCTION AddRn(Bits& d, Bits a, Bits b) { d = bits_of(value_of<T>(a) + value_of<T>(b)); }
template <class T> INSTRUCTION MulRn(Bits& d, Bits a, Bits b) { d = bits_of(value_of<T>(a) * value_of<T>(b)); }
template <class T> INSTRUCTION DivRn(Bits& d, Bits a, Bits b) { d = bits_of(value_of<T>(a) / value_of<T>(b)); }

// ---- Memory ----

// A vector must be aligned to its whole size.
template <class T, size_t N> struct alignas(sizeof(T) * N) Vector { Raw<T> elements[N]; };

template <class T, class... Registers> INSTRUCTION LdGlobal(Bits address, Registers&... d) {
  const auto* element = sim::translate<Vector<T, sizeof...(d)>, false>(address)->elements;
  ((d = *element++), ...);
}

template <class T, class... Values> INSTRUCTION StGlobal(Bits address, Values... a) {
  *sim::translate<Vector<T, sizeof...(a)>, true>(address) = {{Raw<T>(a)...}};
}

template <class T, class... Registers> INSTRUCTION LdShared(Bits address, Registers&... d) {
  const auto* element = static_cast<const Raw<T>*>(sim::shared(u32(address), sizeof(T) * sizeof...(d), false));
  ((d = *element++), ...);
}

template <class T> INSTRUCTION StShared(Bits address, Bits a) { *static_cast<Raw<T>*>(sim::shared(u32(address), sizeof(T), true)) = a; }

// ---- Words that are shared with other blocks, other GPUs and the host. The host's ordering is stronger than a GPU's. ----

template <class T> [[gnu::always_inline]] inline T load_word(Bits address, bool acquire) {
  if (sim::races::on) sim::races::observe(address, acquire);
  return __atomic_load_n(sim::translate<T, false, true>(address), __ATOMIC_SEQ_CST);
}

template <class T> [[gnu::always_inline]] inline T* word_to_write(Bits address, bool reads) {
  T* word = sim::translate<T, true, true>(address);
  if (sim::races::on && reads) sim::races::observe(address, false);
  if (sim::races::on) sim::races::publish(address, reads);
  return word;
}

template <Unsigned T> INSTRUCTION LdRelaxedSysGlobal(Bits address, Bits& d) { d = load_word<T>(address, false); }
template <Unsigned T> INSTRUCTION LdAcquireSysGlobal(Bits address, Bits& d) { d = load_word<T>(address, true), sim::give_way(); }
template <Unsigned T> INSTRUCTION StRelaxedSysGlobal(Bits address, Bits a) {
  sim::dawdle(), __atomic_store_n(word_to_write<T>(address, false), a, __ATOMIC_SEQ_CST);
}
template <Unsigned T> INSTRUCTION AtomRelaxedSysGlobalCas(Bits address, Bits& d, Bits from, Bits to) {
  sim::dawdle(), d = __sync_val_compare_and_swap(word_to_write<T>(address, true), from, to);
}
template <Unsigned T> INSTRUCTION RedRelaxedSysGlobalOr(Bits address, Bits a) { __sync_fetch_and_or(word_to_write<T>(address, true), a); }
template <Unsigned T> INSTRUCTION AtomRelaxedGpuGlobalAdd(Bits address, Bits& d, Bits a) {
  d = __sync_fetch_and_add(word_to_write<T>(address, true), a);
}
template <Unsigned T> INSTRUCTION RedRelaxedGpuGlobalAdd(Bits address, Bits a) { __sync_fetch_and_add(word_to_write<T>(address, true), a); }
template <class = void> INSTRUCTION FenceAcq_relGpu() {
  if (sim::races::on) sim::races::fence();
}
template <class = void> INSTRUCTION FenceAcq_relSys() { FenceAcq_relGpu(), sim::dawdle(); }
template <class = void> INSTRUCTION Trap() { sim::trap(); }
template <class T> INSTRUCTION Nanosleep(Bits) { sim::suspend(); }

// ---- Parameters ----

template <class T, class... Registers> INSTRUCTION LdParam(Bits address, Registers&... d) {
  const auto* element = reinterpret_cast<const Raw<T>*>(address);
  ((d = *element++), ...);
}

} // namespace ptx
