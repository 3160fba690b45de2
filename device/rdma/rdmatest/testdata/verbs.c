// A stand-in for libibverbs.so.1 with any number of InfiniBand ports, which the processes of a test share. Like an adapter, it checks
// keys, bounds and rights, and refuses a key on another port. It appends a line to $VERBS_DIR/log for each registration, queue pair
// and one-sided request: the pid, the event, the port, the bytes and the far port. Its counts are real; its speed means nothing.
//
//   VERBS_PORTS     the number of ports
//   VERBS_PINNABLE  the bytes that one port can have registered, for all processes together
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <unistd.h>

#include "../../verbs_abi.h"

enum { MRS = 1 << 16, QPS = 1 << 12, CQS = 1 << 11, DEPTH = 4096, RECVS = 64, PORTS = 64 };
struct mr {
  int pid, port, access;
  uint64_t va, iova, length;
};
struct qp {
  int pid, port, cq, peer, state;
  unsigned head, tail;
  struct {
    uint64_t id, addr;
  } recv[RECVS];
};
struct cq {
  int channel, armed;
  unsigned head, tail;
  struct {
    uint64_t id;
    unsigned status, bytes;
  } wc[DEPTH];
};
static struct {
  pthread_mutex_t mu; // made by whoever creates the file
  int ready, mrs, qps, cqs, channels;
  uint64_t pinned[PORTS];
  struct mr mr[MRS];
  struct qp qp[QPS];
  struct cq cq[CQS];
} * s;

struct context {
  struct ibv_context v;
  int port;
};
struct ibv_pd {
  struct context* context;
};
struct ibv_cq {
  int index;
};
struct channel {
  struct ibv_comp_channel v;
  int index;
};
static struct ibv_device devices[PORTS];
static int logfile, bell, ports;
static const char* dir;

static long setting(const char* name) { return getenv(name) ? atol(getenv(name)) : 0; }
static void note(const char* what, int port, uint64_t bytes, int far) {
  dprintf(logfile, "%d %s %d %lu %d\n", getpid(), what, port, bytes, far);
}
static void lock(void) {
  if (pthread_mutex_lock(&s->mu) == EOWNERDEAD) pthread_mutex_consistent(&s->mu);
}
static void unlock(void) { pthread_mutex_unlock(&s->mu); }
static int next(int* counter) { return __atomic_add_fetch(counter, 1, __ATOMIC_SEQ_CST); }

static int open_in(const char* name, int flags) {
  char path[256];
  snprintf(path, sizeof path, "%s/%s", dir, name);
  return open(path, flags | O_CLOEXEC, 0600);
}

__attribute__((constructor)) static void start(void) {
  dir = getenv("VERBS_DIR"), ports = setting("VERBS_PORTS");
  int fd = open_in("state", O_RDWR | O_CREAT | O_EXCL), first = fd >= 0;
  if (!first) fd = open_in("state", O_RDWR);
  if (ftruncate(fd, sizeof *s)) abort();
  s = mmap(0, sizeof *s, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  if (first) {
    pthread_mutexattr_t a;
    pthread_mutexattr_init(&a), pthread_mutexattr_setpshared(&a, 1), pthread_mutexattr_setrobust(&a, 1);
    pthread_mutex_init(&s->mu, &a), next(&s->qps), next(&s->ready);
  }
  while (!__atomic_load_n(&s->ready, __ATOMIC_SEQ_CST)) usleep(100);
  logfile = open_in("log", O_WRONLY | O_CREAT | O_APPEND);
  bell = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
  for (int i = 0; i < ports; i++) sprintf(devices[i].name, "mlx5_%d", i);
}

static struct sockaddr_un address(int channel) {
  struct sockaddr_un a = {AF_UNIX};
  snprintf(a.sun_path, sizeof a.sun_path, "%s/c%d", dir, channel);
  return a;
}

// complete adds an entry to a completion queue of any process, and wakes that if it has asked for it.
static void complete(int index, uint64_t id, unsigned status, unsigned bytes) {
  struct cq* c = &s->cq[index];
  lock();
  if (c->tail - c->head == DEPTH) abort();
  if (c->tail == c->head) c->tail = c->head = 0;
  c->wc[c->tail++ % DEPTH] = (typeof(c->wc[0])){id, status, bytes};
  int armed = c->armed;
  c->armed = 0;
  unlock();
  struct sockaddr_un a = address(c->channel);
  if (armed) sendto(bell, "!", 1, 0, (void*)&a, sizeof a);
}

static int poll_cq(struct ibv_cq* q, int room, struct ibv_wc* out) {
  struct cq* c = &s->cq[q->index];
  int n = 0;
  lock();
  for (; n < room && c->head != c->tail; n++, c->head++)
    out[n] = (struct ibv_wc){
        .wr_id = c->wc[c->head % DEPTH].id, .status = c->wc[c->head % DEPTH].status, .byte_len = c->wc[c->head % DEPTH].bytes};
  unlock();
  return n;
}

static int notify(struct ibv_cq* q, int solicited) { return lock(), s->cq[q->index].armed = 1, unlock(), 0; }

// resolve returns the virtual address of registered memory, or NULL if the queue pair may not access it so.
static void* resolve(uint32_t key, struct qp* q, uint64_t addr, uint32_t n, int access) {
  struct mr* m = &s->mr[key % MRS];
  if (m->pid != q->pid || m->port != q->port || (m->access & access) != access || addr < m->iova || addr + n > m->iova + m->length)
    return 0;
  return (void*)(m->va + addr - m->iova);
}

// perform carries out a request at once, and returns its status.
static unsigned perform(struct qp* q, struct ibv_send_wr* w) {
  struct qp* far = &s->qp[q->peer];
  struct ibv_sge* g = w->sg_list;
  int read = w->opcode == IBV_WR_RDMA_READ;
  if (q->state != IBV_QPS_RTS) return IBV_WC_WR_FLUSH_ERR;
  if (far->state < IBV_QPS_RTR || &s->qp[far->peer] != q) return IBV_WC_RETRY_EXC_ERR;
  struct iovec here = {w->send_flags & IBV_SEND_INLINE ? (void*)g->addr : resolve(g->lkey, q, g->addr, g->length, read), g->length},
               there = here;
  if (!here.iov_base) return 4; // a local protection error
  if (w->opcode == IBV_WR_SEND) {
    if (far->head == __atomic_load_n(&far->tail, __ATOMIC_SEQ_CST)) return 13; // no receive is posted
    typeof(far->recv[0]) r = far->recv[far->head++ % RECVS];
    there.iov_base = (void*)r.addr;
    if (process_vm_writev(far->pid, &here, 1, &there, 1, 0) != g->length) return IBV_WC_RETRY_EXC_ERR;
    return complete(far->cq, r.id, 0, g->length), 0;
  }
  there.iov_base = resolve(w->rkey, far, w->remote_addr, g->length, read ? IBV_ACCESS_REMOTE_READ : IBV_ACCESS_REMOTE_WRITE);
  if (!there.iov_base) return far->state = -1, IBV_WC_REM_ACCESS_ERR;
  note(read ? "read" : "write", q->port, g->length, far->port);
  return (read ? process_vm_readv : process_vm_writev)(far->pid, &here, 1, &there, 1, 0) == g->length ? 0 : IBV_WC_RETRY_EXC_ERR;
}

static int post_send(struct ibv_qp* v, struct ibv_send_wr* w, struct ibv_send_wr** bad) {
  for (struct qp* q = &s->qp[v->qp_num]; w; w = w->next) {
    unsigned status = perform(q, w);
    if (status) q->state = -1;
    if (status || w->send_flags & IBV_SEND_SIGNALED) complete(q->cq, w->wr_id, status, 0);
  }
  return 0;
}

static int post_recv(struct ibv_qp* v, struct ibv_recv_wr* w, struct ibv_recv_wr** bad) {
  for (struct qp* q = &s->qp[v->qp_num]; w; w = w->next) {
    q->recv[q->tail % RECVS] = (typeof(q->recv[0])){w->wr_id, w->sg_list->addr};
    __atomic_add_fetch(&q->tail, 1, __ATOMIC_SEQ_CST);
  }
  return 0;
}

int ibv_fork_init(void) { return 0; }
struct ibv_device** ibv_get_device_list(int* n) {
  struct ibv_device** list = calloc(ports + 1, sizeof *list);
  for (*n = 0; *n < ports; ++*n) list[*n] = &devices[*n];
  return list;
}
void ibv_free_device_list(void* list) { free(list); }
struct context* ibv_open_device(struct ibv_device* d) {
  struct context* c = malloc(sizeof *c);
  *c = (struct context){{.poll_cq = poll_cq,
                         .req_notify_cq = notify,
                         .post_send = post_send,
                         .post_recv = post_recv,
                         .cmd_fd = eventfd(0, EFD_CLOEXEC),
                         .async_fd = eventfd(0, EFD_CLOEXEC),
                         .num_comp_vectors = 8},
                        d - devices};
  return c;
}
int ibv_close_device(struct context* c) { return close(c->v.cmd_fd), close(c->v.async_fd), free(c), 0; }
int ibv_get_async_event(void* c, void* e) { return errno = EAGAIN, -1; }
void ibv_ack_async_event(void* e) {}
int ibv_query_device(void* c, struct ibv_device_attr* a) {
  *a = (struct ibv_device_attr){
      .max_mr_size = -1, .max_qp_wr = 32768, .max_cqe = 4194303, .max_qp_rd_atom = 16, .max_qp_init_rd_atom = 16, .phys_port_cnt = 1};
  return 0;
}
int ibv_query_port(struct context* c, uint8_t port, struct ibv_port_attr* a) {
  *a = (struct ibv_port_attr){
      .state = IBV_PORT_ACTIVE, .max_mtu = 5, .active_mtu = 5, .gid_tbl_len = 8, .pkey_tbl_len = 128, .lid = c->port + 1, .link_layer = 1};
  return 0;
}
ssize_t _ibv_query_gid_table(struct context* c, struct ibv_gid_entry* e, size_t n, uint32_t flags, size_t size) {
  return *e = (struct ibv_gid_entry){.gid = {0xfe, 0x80, [15] = c->port + 1}, .port_num = 1}, 1;
}
struct ibv_pd* ibv_alloc_pd(struct context* c) {
  return memcpy(malloc(sizeof c), &c, sizeof c);
}
int ibv_dealloc_pd(void* pd) { return free(pd), 0; }

struct ibv_mr* ibv_reg_mr_iova2(struct ibv_pd* pd, void* va, size_t n, uint64_t iova, unsigned access) {
  int port = pd->context->port;
  uint64_t budget = setting("VERBS_PINNABLE");
  lock();
  int fits = !budget || s->pinned[port] + n <= budget;
  s->pinned[port] += fits ? n : 0;
  unlock();
  note(fits ? "register" : "refuse", port, n, 0);
  if (!fits) return errno = ENOMEM, NULL;
  struct ibv_mr* v = calloc(1, sizeof *v);
  if ((v->lkey = v->rkey = next(&s->mrs)) >= MRS) abort();
  s->mr[v->lkey % MRS] = (struct mr){getpid(), port, access, (uint64_t)va, iova, n};
  return v;
}
int ibv_dereg_mr(struct ibv_mr* v) {
  struct mr* m = &s->mr[v->lkey % MRS];
  lock(), s->pinned[m->port] -= m->length, m->pid = 0, unlock();
  return note("deregister", m->port, m->length, 0), free(v), 0;
}

struct channel* ibv_create_comp_channel(struct ibv_context* c) {
  struct channel* h = malloc(sizeof *h);
  *h = (struct channel){{c, socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0)}, next(&s->channels)};
  struct sockaddr_un a = address(h->index);
  return bind(h->v.fd, (void*)&a, sizeof a) ? NULL : h;
}
int ibv_destroy_comp_channel(struct channel* h) { return close(h->v.fd), free(h), 0; }
struct ibv_cq* ibv_create_cq(void* c, int entries, void* user, struct channel* h, int vector) {
  struct ibv_cq* q = malloc(sizeof *q);
  if ((q->index = next(&s->cqs)) >= CQS) abort();
  s->cq[q->index].channel = h->index;
  return q;
}
int ibv_destroy_cq(void* q) { return free(q), 0; }
int ibv_get_cq_event(struct channel* h, void** q, void** user) { return recv(h->v.fd, &(char){0}, 1, 0) == 1 ? 0 : -1; }
void ibv_ack_cq_events(void* q, unsigned n) {}

struct ibv_qp* ibv_create_qp(struct ibv_pd* pd, struct ibv_qp_init_attr* a) {
  struct ibv_qp* v = calloc(1, sizeof *v);
  if ((v->qp_num = next(&s->qps)) >= QPS) abort();
  s->qp[v->qp_num] = (struct qp){getpid(), pd->context->port, a->send_cq->index};
  return note("create", pd->context->port, a->max_send_wr, 0), v;
}
int ibv_modify_qp(struct ibv_qp* v, struct ibv_qp_attr* a, int mask) {
  struct qp* q = &s->qp[v->qp_num];
  if (a->qp_state == IBV_QPS_RTR && s->qp[q->peer = a->dest_qp_num].port + 1 != a->ah_attr.dlid) return EINVAL;
  return q->state = a->qp_state, 0;
}
int ibv_destroy_qp(struct ibv_qp* v) {
  struct qp* q = &s->qp[v->qp_num];
  return q->state = -1, note("destroy", q->port, 0, 0), free(v), 0;
}
const char* ibv_wc_status_str(unsigned status) { return "a request has failed"; }
