/* sockets.c: what two processes of a host send each other over plain TCP connections, which serry's messages are compared with:
 * sockets SOCKET NAME ARENA STREAMS. It starts the second process itself. A message goes over all connections at once. */
#define _GNU_SOURCE
#include "rank.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

enum { MOST = 4 };

struct piece {
  int fd, sends;
  char *data;
  size_t bytes;
};

static int rank, streams, fds[MOST];

static void die(const char *what) {
  perror(what);
  exit(1);
}

/* Returns the bytes that a call of send or recv has moved. */
static size_t moved(ssize_t n) {
  if (n < 0 && errno == EAGAIN) return 0;
  if (n <= 0) die("sockets");
  return (size_t)n;
}

/* Waits for the only connection without sleeping, as the libraries do, and returns its events. */
static int spin(int events) {
  struct pollfd p = {.fd = fds[0], .events = (short)events};
  while (poll(&p, 1, 0) == 0) sched_yield();
  if (p.revents & (POLLERR | POLLHUP)) die("poll");
  return p.revents;
}

static void *move(void *arg) {
  struct piece *p = arg;
  while (p->bytes > 0) {
    if (streams == 1) spin(p->sends ? POLLOUT : POLLIN);
    const int flags = streams == 1 ? MSG_DONTWAIT : MSG_WAITALL;
    size_t n = moved(p->sends ? send(p->fd, p->data, p->bytes, MSG_NOSIGNAL | flags) : recv(p->fd, p->data, p->bytes, flags));
    p->data += n, p->bytes -= n;
  }
  return NULL;
}

/* Sends this rank's part of an in-place all_gather while it receives the other's. */
static void exchange(const struct call *c) {
  char *theirs = c->out + c->part * (size_t)(1 - rank);
  for (size_t sent = 0, received = 0; sent < c->part || received < c->part;) {
    int ready = spin((sent < c->part ? POLLOUT : 0) | (received < c->part ? POLLIN : 0));
    if (ready & POLLOUT) sent += moved(send(fds[0], c->in + sent, c->part - sent, MSG_NOSIGNAL | MSG_DONTWAIT));
    if (ready & POLLIN) received += moved(recv(fds[0], theirs + received, c->part - received, MSG_DONTWAIT));
  }
}

static void run(const struct call *c) {
  if (c->op == BARRIER) {
    char line[64] = {0}; /* a whole cache line, because the kernel copies the following bytes slowly if they are not aligned */
    move(&(struct piece){fds[0], 1, line, sizeof line});
    move(&(struct piece){fds[0], 0, line, sizeof line});
    return;
  }
  if (c->op == ALL_GATHER) {
    exchange(c);
    return;
  }
  struct piece pieces[MOST];
  pthread_t threads[MOST];
  size_t part = c->bytes / (size_t)streams;
  for (int i = 0; i < streams; i++) {
    pieces[i] = (struct piece){fds[i], rank == 0, c->out + part * (size_t)i, i == streams - 1 ? c->bytes - part * (size_t)i : part};
    if (i > 0 && pthread_create(&threads[i], NULL, move, &pieces[i])) die("pthread_create");
  }
  move(&pieces[0]);
  for (int i = 1; i < streams; i++) pthread_join(threads[i], NULL);
}

/* Gives each process a core of its own, as mpirun does. */
static void bind_to_core(void) {
  cpu_set_t cores;
  if (sched_getaffinity(0, sizeof cores, &cores) || CPU_COUNT(&cores) < 2) return;
  for (int core = 0, seen = 0; core < CPU_SETSIZE; core++)
    if (CPU_ISSET(core, &cores) && seen++ != rank) CPU_CLR(core, &cores);
  if (sched_setaffinity(0, sizeof cores, &cores)) die("sched_setaffinity");
}

int main(int argc, char **argv) {
  streams = argc == 5 ? atoi(argv[4]) : 0;
  if (streams < 1 || streams > MOST) return fprintf(stderr, "usage: %s SOCKET NAME ARENA STREAMS, as serry bench peers does\n", argv[0]), 2;
  struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  socklen_t size = sizeof at;
  int l = socket(AF_INET, SOCK_STREAM, 0);
  if (l < 0 || bind(l, (struct sockaddr *)&at, size) || listen(l, MOST) || getsockname(l, (struct sockaddr *)&at, &size)) die("listen");
  pid_t child = fork();
  if (child < 0) die("fork");
  rank = child == 0;
  for (int i = 0; i < streams; i++) {
    if (rank == 0) {
      fds[i] = accept(l, NULL, NULL);
    } else if ((fds[i] = socket(AF_INET, SOCK_STREAM, 0)) >= 0 && connect(fds[i], (struct sockaddr *)&at, size)) {
      die("connect");
    }
    if (fds[i] < 0 || setsockopt(fds[i], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int))) die("socket");
  }
  if (streams == 1) bind_to_core();
  int failed = serve(&(struct library){.rank = rank, .ranks = 2, .run = run}, argv[1], argv[2], strtoull(argv[3], NULL, 10));
  if (rank == 0) waitpid(child, NULL, 0);
  return failed;
}
