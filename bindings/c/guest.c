//go:build linux && cgo

#define _GNU_SOURCE
#include "guest.h"

#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* ---- fork ---- */

static volatile int loaded = 1; /* for kernels that cannot wipe a page */
const volatile int *own = &loaded;

#define MARK 64 /* that of internal/base/fork */

/* Entries of /proc/self/fd as the kernel gives them. */
struct entry {
  uint64_t inode, offset;
  unsigned short length;
  unsigned char type;
  char name[];
};

/* in_child closes what a child must not keep. It runs between fork and the child's first instruction, where other threads may have
 * left any lock locked, so it only calls the kernel. */
static void in_child(void) {
  loaded = 0;
  const int dir = open("/proc/self/fd", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (dir < 0) return;
  _Alignas(struct entry) char buf[4096];
  for (long n; (n = syscall(SYS_getdents64, dir, buf, sizeof buf)) > 0;)
    for (long at = 0; at < n;) {
      const struct entry *e = (const struct entry *)(buf + at);
      at += e->length;
      int fd = 0;
      for (const char *c = e->name; *c >= '0' && *c <= '9'; c++) fd = fd * 10 + *c - '0';
      if (e->name[0] != '.' && fd != dir && fcntl(fd, F_GETSIG) == MARK) close(fd);
    }
  close(dir);
}

static void watch_forks(void) {
  const size_t page = (size_t)sysconf(_SC_PAGESIZE);
  int *word = mmap(NULL, page, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (word != MAP_FAILED && madvise(word, page, MADV_WIPEONFORK) == 0) *word = 1, own = word;
  pthread_atfork(NULL, NULL, in_child);
}

/* ---- signals ---- */

/* The Go runtime handles SIGPIPE, because a write of its own to a connection that is over must not end the program, and hands on what
 * comes from elsewhere, but only to a handler. Where there is none this one does what the kernel would have done. */
static volatile int outlives;

void outlive_output(void) { outlives = 1; }

static void broken_pipe(int sig) {
  if (outlives) return;
  signal(sig, SIG_DFL);
  raise(sig);
}

static void keep_sigpipe(void) {
  struct sigaction now;
  if (sigaction(SIGPIPE, NULL, &now) || now.sa_handler != SIG_DFL) return;
  now = (struct sigaction){.sa_handler = broken_pipe, .sa_flags = SA_ONSTACK | SA_RESTART};
  sigaction(SIGPIPE, &now, NULL);
}

/* These come from the program's own code, on its own stack. A crash handler may need more than the 32 KiB of Go's
 * signal stack. */
static const int crashes[] = {SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGSYS, SIGTRAP};

static int lacks_stack(const struct sigaction *a) {
  return a->sa_handler != SIG_DFL && a->sa_handler != SIG_IGN && !(a->sa_flags & SA_ONSTACK);
}

void protect_stacks(void) {
  sigset_t skipped;
  sigemptyset(&skipped);
  for (size_t i = 0; i < sizeof crashes / sizeof *crashes; i++) sigaddset(&skipped, crashes[i]);
  for (int sig = 1; sig < NSIG; sig++) {
    struct sigaction found, replaced;
    if (sigismember(&skipped, sig) || sigaction(sig, NULL, &found) || !lacks_stack(&found)) continue;
    found.sa_flags |= SA_ONSTACK;
    if (sigaction(sig, &found, &replaced) || replaced.sa_handler == found.sa_handler) continue;
    replaced.sa_flags |= SA_ONSTACK; /* another thread has changed the handler meanwhile, so put its choice back */
    sigaction(sig, &replaced, NULL);
  }
}

/* ---- threads ---- */

/* The first call into Go after a pause wakes the runtime's monitor, which then sleeps 20 microseconds at a time, fifty times over, and
 * takes a core from a rank at each waking (RATIONALE.md). It is the second thread that the runtime makes, and gets timers that may
 * be this late: less than the 10 ms that it sleeps of its own accord. A thread inherits that from who makes it. */
#define MONITOR_SLACK_NS 4000000UL

static unsigned long usual_slack;

int __real_pthread_create(pthread_t *thread, const pthread_attr_t *attr, void *(*run)(void *), void *arg) __attribute__((weak));

/* The linker puts this in the place of pthread_create, inside the library alone (build.sh). */
int __wrap_pthread_create(pthread_t *thread, const pthread_attr_t *attr, void *(*run)(void *), void *arg) {
  static atomic_int made;
  const int nth = ++made, mine = prctl(PR_GET_TIMERSLACK);
  if (mine <= 0) return __real_pthread_create(thread, attr, run, arg);
  if (nth == 1) usual_slack = (unsigned long)mine;
  prctl(PR_SET_TIMERSLACK, nth == 2 ? MONITOR_SLACK_NS : usual_slack);
  const int err = __real_pthread_create(thread, attr, run, arg);
  prctl(PR_SET_TIMERSLACK, (unsigned long)mine);
  return err;
}

/* ---- loading ---- */

/* The Go runtime starts between these two. Its threads inherit how this one computes. */
static float_mode mode;

__attribute__((constructor(101))) static void before_go(void) {
  keep_sigpipe();
  mode = plain_floats();
}

__attribute__((constructor)) static void after_go(void) {
  restore_floats(mode);
  watch_forks();
}
