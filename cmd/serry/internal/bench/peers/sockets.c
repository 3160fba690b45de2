/* sockets.c: what two processes of a host send each other over plain TCP connections, which serry's messages are compared with:
 * sockets SOCKET NAME ARENA STREAMS. It starts the second process itself. A message goes over all connections at once. */
#define _GNU_SOURCE
#include "rank.h"

#include <arpa/inet.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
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

static void *move(void *arg) {
  struct piece *p = arg;
  while (p->bytes > 0) {
    ssize_t n = p->sends ? send(p->fd, p->data, p->bytes, MSG_NOSIGNAL) : recv(p->fd, p->data, p->bytes, MSG_WAITALL);
    if (n <= 0) die("sockets");
    p->data += n, p->bytes -= (size_t)n;
  }
  return NULL;
}

static void run(const struct call *c) {
  if (c->op == BARRIER) {
    char byte = 0;
    move(&(struct piece){fds[0], 1, &byte, 1});
    move(&(struct piece){fds[0], 0, &byte, 1});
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
  int failed = serve(&(struct library){.rank = rank, .ranks = 2, .run = run}, argv[1], argv[2], strtoull(argv[3], NULL, 10));
  if (rank == 0) waitpid(child, NULL, 0);
  return failed;
}
