/* guest.h: what a library owes to the program that loads it, and does outside of Go. */
#ifndef SERRY_GUEST_H
#define SERRY_GUEST_H

/* own is 1 in the process that loaded the library, and 0 in a child that was forked from it, by whatever means. */
extern const volatile int *own;

static inline int is_forked(void) { return !*own; }

/* outlive_output: the program goes on when nobody reads its output any more. */
void outlive_output(void);

/* protect_stacks adds SA_ONSTACK to the program's signal handlers. Without it, a handler can overflow the stack of a
 * goroutine. The Go runtime adds it only to the handlers that exist when the library is loaded. */
void protect_stacks(void);

/* A program may have its threads round otherwise or flush subnormals to zero (-ffast-math does, and torch.set_flush_denormal).
 * Sums would then have other bits than those of other ranks: so a call has the usual mode, and gives back what it found. */
#if defined(__x86_64__)
#include <immintrin.h>
typedef unsigned float_mode;
#define UNUSUAL 0xe040u /* flush to zero, rounding (2), denormals are zero */
static inline float_mode plain_floats(void) {
  const float_mode was = _mm_getcsr();
  if (__builtin_expect(was & UNUSUAL, 0)) _mm_setcsr(was & ~UNUSUAL);
  return was;
}
static inline void restore_floats(float_mode was) {
  if (__builtin_expect(was & UNUSUAL, 0)) _mm_setcsr(was);
}
#elif defined(__aarch64__)
typedef unsigned long float_mode;
#define UNUSUAL (7ul << 22) /* rounding (2), flush to zero */
static inline float_mode plain_floats(void) {
  float_mode was;
  __asm__ volatile("mrs %0, fpcr" : "=r"(was));
  if (__builtin_expect((was & UNUSUAL) != 0, 0)) __asm__ volatile("msr fpcr, %0" ::"r"(was & ~UNUSUAL));
  return was;
}
static inline void restore_floats(float_mode was) {
  if (__builtin_expect((was & UNUSUAL) != 0, 0)) __asm__ volatile("msr fpcr, %0" ::"r"(was));
}
#else
typedef int float_mode;
static inline float_mode plain_floats(void) { return 0; }
static inline void restore_floats(float_mode was) { (void)was; }
#endif

#endif
