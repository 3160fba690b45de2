/* serry.h: groups of processes that keep answering while members die and come back.
 *
 * Every function is plain C, and a binding needs no macro. This header includes serry_engine.h.
 *
 * Handles. A world (this process's membership), a group, a piece of work are numbers, 0 is none. A handle that is over is
 * refused with SERRY_ERR_HANDLE, never used for another object.
 *
 * Structs. The first field of each is its size in bytes, set by the caller (SERRY_INIT does): a library that is older or newer
 * than the caller's header reads and writes only what both know. Fields that are zero mean their default.
 *
 * Errors. A function returns SERRY_OK, or a code > 0 and fills the caller's serry_error, if any. Nothing needs freeing.
 *
 * Time. Durations are int64_t nanoseconds. 0 is the default of what is called, and no function waits for another rank without a deadline.
 *
 * Threads. Every function may be called from any thread. Operations of a group run in the order in which they are issued;
 * two threads that race have no order. A small operation runs to its end on the calling thread, and allocates nothing.
 *
 * Pointers. What a function is given is borrowed until it returns, but for the memory that a call names: that is the
 * operation's until it has ended. Results may be NULL where nothing is wanted of them.
 *
 * Fork. A child of fork() that calls gets SERRY_ERR_FORK, and has neither our sockets nor our shared memory. exec is fine. */
#ifndef SERRY_H
#define SERRY_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define SERRY_ABI 0 /* that of libserry.so.0 */
#define SERRY_MAX_RANKS 1024

#if defined(__GNUC__)
#define SERRY_API __attribute__((visibility("default")))
#else
#define SERRY_API
#endif

/* SERRY_INIT is what a struct begins as, zero but for its size: serry_call call = SERRY_INIT(serry_call); */
#ifdef __cplusplus
#define SERRY_INIT(type) serry_init_<type>()
#else
#define SERRY_INIT(type) {.size = sizeof(type)}
#endif

typedef uint64_t serry_group; /* a group of ranks; that of all ranks stands for the world */
typedef uint64_t serry_work;  /* an operation that was started */

/* ---- errors ---- */

typedef enum serry_code {
  SERRY_OK = 0,
  SERRY_ERR_ARGUMENT = 1,    /* the call makes no sense by itself; nothing was issued */
  SERRY_ERR_HANDLE = 2,      /* no such group or work, or it is over */
  SERRY_ERR_RANK_LOST = 3,   /* ranks died, or were excluded; alike on all survivors. The next call goes on without them */
  SERRY_ERR_SOURCE_LOST = 4, /* the only rank that had the data died; alike on all survivors */
  SERRY_ERR_MISMATCH = 5,    /* the ranks do not run the same program; the group, or only the step of experts, has failed on all */
  SERRY_ERR_DEADLOCK = 6,    /* ranks wait for each other in a cycle; the group is failed for good, on all */
  SERRY_ERR_FAILED = 7,      /* the group is failed for good, on all: aborted, say */
  SERRY_ERR_EVICTED = 8,     /* the others have gone on without this process; its last results may have been redone */
  SERRY_ERR_NO_QUORUM = 9,   /* too few members can be reached to go on */
  SERRY_ERR_CLOSED = 10,     /* closed, left or aborted here */
  SERRY_ERR_TIMEOUT = 11,    /* the wait is over, and what was waited for has not come */
  SERRY_ERR_INTERRUPTED = 12,/* the interrupt check said so. See serry_set_interrupt */
  SERRY_ERR_ALL_GONE = 13,   /* nobody lives whom this process could join */
  SERRY_ERR_MEMORY = 14,     /* shared memory is missing; the text says which limit */
  SERRY_ERR_STORE = 15,      /* the rendezvous failed */
  SERRY_ERR_FORK = 16,       /* this process was forked from one that had loaded the library */
  SERRY_ERR_UNSUPPORTED = 17,/* this build or machine cannot do it */
  SERRY_ERR_SYSTEM = 18,     /* anything else from the operating system */
  SERRY_ERR_BUG = 19,        /* a fault of serry's own; the text has the stack. This process is out of all its worlds, and joins no other */
  SERRY_ERR_STEP = 20,       /* expert parallelism: a rank could not do its part of a step, which fails alike on all */
  SERRY_ERR_LATE = 21,       /* from serry_wait or serry_engine_wait: the message or batch has ended, because its own timeout expired */
  SERRY_ERR_KEY = 22,        /* the key is not valid: its memory was unregistered, or the peer has restarted */
  SERRY_ERR_RANGE = 23,      /* a range is not inside one registered region */
  SERRY_ERR_ACCESS = 24,     /* the region is read-only */
  SERRY_ERR_PEER_LOST = 25,  /* the peer engine is absent, has exited or has restarted */
  SERRY_ERR_CANCELED = 26,   /* the batch was canceled */
  SERRY_ERR_PROTOCOL = 27,   /* something other than a serry engine listens at the peer's address */
  SERRY_ERR_NAME_TAKEN = 28  /* a running engine, or another region, has this name */
} serry_code;

typedef struct serry_error {
  uint32_t size;
  int32_t code;      /* serry_code */
  int32_t rank;      /* of this process in the group, -1 if that says nothing */
  int32_t peer;      /* the rank that the error is about, or -1 */
  int32_t op;        /* serry_op, or 0 */
  uint32_t reserved;
  uint64_t sequence; /* reserved: 0 */
  uint64_t epoch;    /* in which it happened */
  uint64_t lost[SERRY_MAX_RANKS / 64]; /* RANK_LOST: bit r is rank r of the group */
  char text[1024];   /* one sentence, what to do included; ends with 0 */
  uint64_t may_land; /* transfers: 1 if writes of the failed batch may still reach the peer's memory */
  uint32_t reason;   /* why a step of experts has failed: see serry_failures.h */
  uint32_t on_all_ranks; /* 1: every rank has called serry_ep_fail with the same text */
  char field[32];    /* what differs between the ranks in a step, such as "Layer" or "Hidden"; ends with 0 */
} serry_error;

/* ---- element types and reductions; the numbers are those of the wire ---- */

typedef enum serry_dtype {
  SERRY_F32 = 1, SERRY_BF16 = 2, SERRY_F16 = 3, SERRY_F64 = 4,
  SERRY_F8E4M3FN = 5, SERRY_F8E5M2 = 6, /* summed in f32; e4m3fn saturates */
  SERRY_C64 = 7, SERRY_C128 = 8,        /* two f32, two f64: sum, avg, premul_sum */
  SERRY_I32 = 16, SERRY_I64 = 17, SERRY_U8 = 18, SERRY_I8 = 19, SERRY_I16 = 20,
  SERRY_U16 = 21, SERRY_U32 = 22, SERRY_U64 = 23,
  SERRY_BOOL = 24 /* one byte; anything but 0 is true, results are 0 or 1 */
} serry_dtype;

typedef enum serry_reduce {
  SERRY_SUM = 1, SERRY_AVG = 2, SERRY_MAX = 3, SERRY_MIN = 4, SERRY_PRODUCT = 5,
  SERRY_BAND = 6, SERRY_BOR = 7, SERRY_BXOR = 8, /* integers and bool */
  SERRY_PREMUL_SUM = 9 /* the sum of what each rank gives times its own call's factor */
} serry_reduce;

/* ---- operations ---- */

typedef enum serry_op {
  SERRY_OP_BARRIER = 1,
  SERRY_OP_ALL_REDUCE = 2,     /* in, out: equal lengths, may be the same memory */
  SERRY_OP_ALL_GATHER = 3,     /* in: this rank's part; out: the parts of all */
  SERRY_OP_ALL_TO_ALL = 4,     /* in: a part for each rank; out: a part from each */
  SERRY_OP_BROADCAST = 5,      /* in (root) and out: equal lengths, may be the same memory */
  SERRY_OP_REDUCE = 8,         /* in; out: root only */
  SERRY_OP_REDUCE_SCATTER = 7, /* in: a part for each rank; out: this rank's, reduced */
  SERRY_OP_GATHER = 9,         /* in: this rank's part; out: root only, the parts of all */
  SERRY_OP_SCATTER = 10,       /* in: root only, a part for each rank; out: this rank's */
  SERRY_OP_SEND = 64,          /* in; peer, tag. Local: no other rank takes part in its outcome */
  SERRY_OP_RECV = 65           /* out; peer or SERRY_ANY_RANK, tag. The result's peer says from whom */
} serry_op;

#define SERRY_ANY_RANK (-1)

typedef enum serry_message_flag {
  SERRY_RECV_SHORTER = 1,      /* the message may be shorter than the buffer; serry_result.bytes has its length */
  SERRY_TIMEOUT_FROM_WAIT = 2, /* the timeout counts from the first serry_wait with timeout 0 or -1 */
  SERRY_SEND_CONFIRM = 4,      /* the send ends only when the peer's process holds the data, whether or not a receive is posted */
  SERRY_FAIL_ON_LOSS = 8       /* the call fails while the group has not resumed from a loss, even with keep_messages */
} serry_message_flag;

typedef struct serry_buffer {
  void *data;
  uint64_t bytes;
} serry_buffer;

/* A call describes one operation. Contribution and result may each lie in several pieces, which follow each other: the tensors
 * of a list, or several tensors that are reduced at once. One call has one outcome, whatever the number of its pieces. In a
 * piece lie whole elements. A message has one piece. */
typedef struct serry_call {
  uint32_t size;
  uint8_t op;                /* serry_op */
  uint8_t dtype;             /* serry_dtype; not for a barrier */
  uint8_t reduce;            /* serry_reduce, for those that reduce */
  uint8_t flags;             /* serry_message_flag, for send and recv; otherwise 0 */
  int32_t root;              /* rank of the group: the root, or the peer of send and recv */
  uint32_t tag;              /* send, recv */
  const serry_buffer *in;    /* [in_count]; the array is borrowed for the call, what it names until the operation has ended */
  const serry_buffer *out;   /* [out_count], likewise */
  uint32_t in_count, out_count;
  /* Bytes of each rank's part, [size of the group], in rank order; NULL: equal parts. in_parts: all_to_all, reduce_scatter,
   * scatter. out_parts: all_gather, all_to_all, gather. But for all_to_all they are equal on all ranks. */
  const uint64_t *in_parts, *out_parts;
  int64_t timeout;           /* how late a rank may be; 0: the group's. The largest among the ranks that have arrived counts */
  double factor;             /* premul_sum: this rank's */
  uint64_t stream, memory;   /* for buffers in GPU memory: see serry_gpu.h */
} serry_call;

typedef struct serry_result {
  uint32_t size;
  int32_t peer;              /* recv: from whom it came */
  uint64_t sequence;         /* the operation's place in its group */
  uint64_t epoch;            /* the version of the group that it used */
  uint64_t active[SERRY_MAX_RANKS / 64]; /* bit r: rank r of the group contributed. Equal on all survivors */
  uint64_t bytes;            /* recv: the length of the message */
} serry_result;

/* serry_run runs an operation to its end on the calling thread. result and error may be NULL. After an error out holds anything, and
 * so does an input that lies in it: to repeat the operation, give it its input anew. */
SERRY_API int serry_run(serry_group group, const serry_call *call, serry_result *result, serry_error *error);

/* serry_start issues an operation and returns without waiting for peers. *work must be given back with serry_work_free. The
 * call itself and its arrays may be changed afterwards; the memory that the pieces name belongs to the work until it has ended. */
SERRY_API int serry_start(serry_group group, const serry_call *call, serry_work *work, serry_error *error);

/* serry_wait waits until the work has ended, and takes part in it. SERRY_ERR_TIMEOUT, SERRY_ERR_INTERRUPTED: only the waiting is
 * over, and it may be called again. timeout 0: as long as it takes, which the operation's own deadline bounds. timeout -1: it only looks, for callbacks. Then
 * SERRY_ERR_RANK_LOST does not yet count as returned, and the next call that waits, or serry_resume, goes on without the lost. */
SERRY_API int serry_wait(serry_work work, int64_t timeout, serry_result *result, serry_error *error);

/* serry_done is 1 if the work has ended, well or not, 0 if not, and 1 for a handle that is over. It does not wait. */
SERRY_API int serry_done(serry_work work);

/* serry_on_done has f called once with arg when the work has ended, on a thread of serry's own, or here if it has. f must not
 * block for long; it may call serry_wait and serry_work_free for this work. */
SERRY_API int serry_on_done(serry_work work, void (*f)(void *arg), void *arg, serry_error *error);

/* serry_work_free gives a handle back. The operation goes on if it has not ended: wait for it before its memory goes. */
SERRY_API void serry_work_free(serry_work work);

/* ---- the world ---- */

/* How ranks find each other, if not by the environment. Every function returns 0, SERRY_ERR_TIMEOUT, or SERRY_ERR_STORE with a
 * sentence in why (at most 512 bytes, 0 included). They are called from threads of serry's own, several at once, until
 * serry_join returns. */
typedef struct serry_store {
  uint32_t size;
  uint32_t reserved;
  void *arg;
  /* get waits until key has a value, at most timeout, and hands it to give(to, value, bytes) before it returns. It may also return
   * SERRY_ERR_TIMEOUT at once: then it is called again a little later. */
  int (*get)(void *arg, const char *key, int64_t timeout, void (*give)(void *to, const void *value, size_t bytes), void *to,
             char *why);
  int (*set)(void *arg, const char *key, const void *value, size_t bytes, char *why);
  /* compare_set stores desired if the value equals expected, or if expected is empty and there is none; it gives what is there
   * then. */
  int (*compare_set)(void *arg, const char *key, const void *expected, size_t expected_bytes, const void *desired,
                     size_t desired_bytes, void (*give)(void *to, const void *value, size_t bytes), void *to, char *why);
  int (*add)(void *arg, const char *key, int64_t delta, int64_t *sum, char *why);
} serry_store;

typedef enum serry_mode {
  SERRY_DEFAULT_MODE = 0, /* of the world: continue; of another group: its parent's */
  SERRY_CONTINUE = 1,     /* a loss: the operation is redone over the survivors, and says so in active */
  SERRY_RAISE = 2         /* a loss: SERRY_ERR_RANK_LOST on all survivors alike; the next call goes on without the lost */
} serry_mode;

typedef struct serry_config {
  uint32_t size;
  int32_t rank;            /* with rejoin -1: any free one */
  int32_t ranks;           /* founders */
  int32_t capacity;        /* how many ranks there can ever be; 0: ranks */
  const char *name;        /* tells worlds in one store apart */
  /* NULL, and no peers: what the environment says (serry env), as `serry run` and torchrun set it; rank too, if ranks is 0 */
  const serry_store *store;
  const char *peers;       /* invitations of living members (serry_invite), with commas: who has one needs no store */
  const char *via;         /* "host:port" of the rendezvous: its route chooses the interface, unless that is loopback and a rank is
                            * on another host. With port 0: the address to listen on. NULL: MASTER_ADDR */
  uint32_t rejoin;         /* 1: takes its place in a running world, also from a process that lives; never begins one */
  uint32_t mode;           /* serry_mode */
  uint32_t manual_resume;  /* 1, with raise: the group goes on only after serry_resume */
  uint32_t pairs;          /* 1: the group runs dispatch and combine */
  int64_t timeout;         /* of an operation; 0: 30 s. The largest among the initial members counts */
  uint64_t slot_bytes;     /* shared memory for one contribution; 0: 1 MiB */
  uint64_t arena_bytes;    /* caps the shared memory of this process; 0: SERRY_SHM_BYTES, or no cap */
  /* Where members register again when the server behind the store was away and is back, so that who comes later finds them:
   * "torch://host:port/prefix", or tcp://. That server has the keys of the store, with the prefix and a slash before them. NULL:
   * who comes later needs the store as it was, or peers. */
  const char *keep;
  /* 1, with raise: messages between living ranks outlast the loss of another rank, also in the world's subgroups. A call that
   * is blocked reports the loss once and transfers nothing; calls queued behind it for the same peer and tag end with it. 0:
   * messages fail until the group has resumed, and those not received by then are dropped. */
  uint32_t keep_messages, reserved;
  uint64_t engine;         /* a serry_engine whose listeners the world shares, whatever via says; 0: it opens its own */
  int (*load_experts)(void *arg, const char *name, const int32_t *experts, uint32_t count); /* or NULL: see serry_elastic.h */
  void *load_arg;
} serry_config;

typedef struct serry_joined {
  uint32_t size;
  uint32_t replacement;    /* 1: it came into a running world */
  uint64_t boundary;       /* the Boundary at which it entered */
  uint64_t epoch;
  uint64_t attach_bytes;   /* what a member attached for it there: serry_attached copies it */
} serry_joined;

/* serry_join makes this process a member of a world, and waits for the others at most timeout (0: 10 minutes). joined may be NULL. */
SERRY_API int serry_join(const serry_config *config, int64_t timeout, serry_group *world, serry_joined *joined, serry_error *error);

/* serry_attached copies at most capacity bytes of what a member attached for this newcomer, and returns how many there are. */
SERRY_API size_t serry_attached(serry_group world, void *to, size_t capacity);

/* serry_invite copies what a newcomer without a store gives as peers: a text, 0 included. It returns how many bytes that takes;
 * with less room nothing is copied. 0: an error. */
SERRY_API size_t serry_invite(serry_group world, char *to, size_t capacity, serry_error *error);

/* serry_waiting says who asks to come in: bit r is set if a process wants the place of rank r. It enters at the members' next
 * Boundary. */
SERRY_API int serry_waiting(serry_group world, uint64_t ranks[SERRY_MAX_RANKS / 64], serry_error *error);

/* serry_boundary is where newcomers enter: every member calls it at the same places of its program. It costs next to nothing when
 * nobody waits. attach (or NULL) is called only when one is about to enter, perhaps more than once, on this thread, and hands what the
 * newcomer gets to give, if only 0 bytes. One that does not call give has failed: nobody enters, and the error is
 * SERRY_ERR_ARGUMENT. After an error this process stands there still: called again, before anything else, it is the same boundary.
 * joined: 0 or how many came in; serry_group_info says who. */
SERRY_API int serry_boundary(serry_group world,
                             void (*attach)(void *arg, void (*give)(void *to, const void *bytes, size_t n), void *to), void *arg,
                             int64_t timeout, uint64_t *count, uint32_t *joined, serry_error *error);

/* serry_admit is a boundary for who wants certain ranks back. Newcomers enter only if there is one for each of these ranks that has
 * no member. On return ranks are those of them that had a member when this Boundary ended (one may have died since); if some had
 * none, also those that wait. Who calls it again and has done nothing else meanwhile is at the same place still, so it may be
 * called in a loop. */
SERRY_API int serry_admit(serry_group world, uint64_t ranks[SERRY_MAX_RANKS / 64], int64_t timeout, serry_error *error);

/* serry_leave takes this process out of the world in order: what it issued completes, the others get what they need of it.
 * After it, and after serry_close, the handles of the world and of its groups are over. After SERRY_ERR_TIMEOUT or
 * SERRY_ERR_INTERRUPTED they are not: the process is a member still, or it is leaving, and its operations give SERRY_ERR_CLOSED.
 * Call serry_leave again, or serry_close. */
SERRY_API int serry_leave(serry_group world, int64_t timeout, serry_error *error);

/* ---- groups ---- */

typedef struct serry_group_config {
  uint32_t size;
  uint32_t mode;           /* serry_mode */
  /* name: the group is made by its members alone, which give the same one and agree among themselves; a replacement finds the
   * group of its place by that name. The name is free again when all have closed the group. NULL: it is an
   * operation of the parent, which all of its active ranks call with equal arguments; who will not be in it gets the handle 0. */
  const char *name;
  int64_t timeout;         /* of an operation; 0: the parent's. The largest among the members counts */
  uint64_t slot_bytes;     /* 0: 256 KiB */
  uint32_t manual_resume;
  uint32_t pairs;
  uint64_t existing;       /* not 0, with a name: a replacement only looks for the group, and gets the handle 0 if it has none */
} serry_group_config;

/* serry_group_new makes a group of some ranks of the parent, [count], numbered in the parent's order. config may be NULL. */
SERRY_API int serry_group_new(serry_group parent, const int32_t *ranks, uint32_t count, const serry_group_config *config,
                              serry_group *group, serry_error *error);

/* serry_groups lists the groups that this process is in, at most capacity of them, in the order in which their members made
 * them; the world is the first. *count is how many there are. A replacement finds here those that a parent made for its place. */
SERRY_API int serry_groups(serry_group world, serry_group *groups, uint32_t capacity, uint32_t *count, serry_error *error);

/* serry_close gives a group up, in order: an operation of the group. For the world: ends this process's membership without a word. */
SERRY_API int serry_close(serry_group group, serry_error *error);

/* serry_abort gives up, from any thread, once peers have what this rank has completed (at most 2 s). A group fails for good; the world loses this rank. */
SERRY_API int serry_abort(serry_group group, const char *reason, serry_error *error);

/* serry_resume acknowledges a loss (manual_resume, or serry_wait with timeout -1), and says with whom the group goes on. After a failed
 * collective it acknowledges no later loss, so all survivors get the same result. See pg.Group.Resume for a loss that was seen otherwise. */
SERRY_API int serry_resume(serry_group group, serry_result *now, serry_error *error);

/* serry_discard_messages (keep_messages) drops the messages that peers sent before they knew of the last loss, and ends the
 * posted receives. Call it on all survivors after serry_resume, to repeat an exchange from its beginning. */
SERRY_API int serry_discard_messages(serry_group group, serry_error *error);

typedef struct serry_info {
  uint32_t size;
  int32_t rank;            /* in the group */
  int32_t ranks;           /* active or not; grows in the world */
  int32_t capacity;
  uint32_t incarnation;    /* how many processes have held this place, this one included */
  uint32_t mode;
  uint64_t id;             /* equal on all members, and no other group's */
  uint64_t epoch;          /* of the group's version */
  uint64_t active[SERRY_MAX_RANKS / 64];
  int64_t timeout;
  uint64_t slot_bytes;
  uint64_t joined[SERRY_MAX_RANKS / 64]; /* who came in at the last serry_boundary that this process has passed; a newcomer is in its own */
} serry_info;

SERRY_API int serry_group_info(serry_group group, serry_info *info, serry_error *error);

/* serry_mirror has ranks[0..count) show who is active, 1 or 0, from now on. It changes only inside this process's calls of the group, and
 * is equal on all survivors after a collective. NULL ends it. The memory must stay valid until then, or until the group is closed. */
SERRY_API int serry_mirror(serry_group group, int32_t *ranks, uint32_t count, serry_error *error);

/* What has happened to the world. */
typedef struct serry_event {
  uint32_t size;
  uint32_t over;           /* 1: this process is out, and no more events come */
  uint64_t epoch;
  uint64_t active[SERRY_MAX_RANKS / 64], lost[SERRY_MAX_RANKS / 64], joined[SERRY_MAX_RANKS / 64]; /* ranks of the world */
  int64_t time;            /* since 1970 */
  char why[256];
} serry_event;

/* serry_next_event waits for the next change of the world, or its end here, also by serry_leave or serry_close in another thread. Who
 * does not ask loses the oldest beyond 256. */
SERRY_API int serry_next_event(serry_group world, int64_t timeout, serry_event *event, serry_error *error);

/* ---- expert parallelism: the rows of a mixture-of-experts layer ---- */

/* A step sends the row of each token to the ranks that hold its experts, and brings back what they made of it, weighted and
 * summed at the source, in f32, in the order of the token's choices. It has one outcome on all ranks. docs/reference/ep.md explains the layouts
 * and the failure policies.
 *
 *     serry_ep_new(group, &config, &ep, &error);       once, on any group; a replacement makes the same call
 *     serry_ep_dispatch(ep, &batch, &step, &error);    gives the rows away; waits for no peer
 *     serry_ep_receive(step, &rows, &error);           waits for the rows that this rank computes
 *     serry_ep_output_rows(step, &y, &error);          memory for the experts' results from rows.x, which peers read in place
 *     serry_ep_combine(step, y, &error);               gives the experts' rows back; waits for no peer
 *     serry_ep_result(step, &output, &result, &error); waits for the sums
 *     serry_ep_release(step);
 *
 * SERRY_ERR_RANK_LOST from any of them: release the step, and repeat it over the experts that live. SERRY_ERR_STEP: it has failed
 * on all ranks. Several steps may be under way; they receive, combine and end in the order in which they were dispatched. */
typedef uint64_t serry_ep;      /* a layer over a group; its calls take turns */
typedef uint64_t serry_ep_step; /* from dispatch to release */
typedef uint64_t serry_ep_routing; /* where the tokens of an earlier step went */
typedef uint64_t serry_ep_memory;  /* rows that outlast their step */

enum { /* what a step does when a rank is lost after its dispatch */
  SERRY_EP_RERUN = 0,   /* SERRY_ERR_RANK_LOST: repeat the step */
  SERRY_EP_FAIL = 1,    /* the same, and a loss that needs no repeat is reported too */
  SERRY_EP_CONTINUE = 2 /* it finishes without that rank's experts, which serry_ep_output names; only with serry_ep_new */
};

enum { /* the layout of the received rows */
  SERRY_EP_BY_EXPERT = 0, /* one row for each token and expert, expert after expert (see align) */
  SERRY_EP_PADDED = 1,    /* the same as [local experts][ranks * max_tokens][hidden]; padding takes no memory */
  SERRY_EP_PER_RANK = 2   /* one row for each token, with its top-k ids and weights; combine adds the ranks' rows in rank order */
};

enum { SERRY_EP_FP8 = 1, SERRY_EP_FP8_ROUND_SCALES = 2 }; /* e4m3 with one scale for 128 channels; scales that are powers of two */

#define SERRY_EP_MAX_EXTRA 8

/* Equal on all ranks, but for joining. */
typedef struct serry_ep_config {
  uint32_t size;
  uint32_t dtype;           /* of the rows: SERRY_F32 (0 too), SERRY_BF16 or SERRY_F16 */
  uint32_t experts, top_k;  /* in all, and of a token */
  uint32_t hidden;          /* elements of a row */
  uint32_t max_tokens;      /* of a rank in a step; 0: any, except for SERRY_EP_PADDED */
  uint32_t max_rows;        /* that a rank receives in a step; 0: any (serry_ep_open: what the group's slots carry back) */
  uint32_t align;           /* the rows of each expert begin at a multiple of so many; 0: 1 */
  uint32_t steps;           /* that may be under way at once; 0: as many as the group allows */
  uint32_t replicas;        /* without placement: how many ranks hold each expert, on different hosts if it can; 0: 1 */
  const int32_t *placement; /* [places], as many for each rank, in rank order: the expert that lies there, or -1 */
  uint32_t places;
  uint32_t strict;          /* 1: a token whose expert no active rank holds fails the step; 0: it goes without that expert */
  uint32_t renormalise;     /* 1: and its other weights make up for it */
  uint32_t joining;         /* 1: this process came into a running group, whose members do not open again (serry_ep_open) */
  uint32_t policy;          /* SERRY_EP_RERUN, _FAIL or _CONTINUE */
  uint32_t layout;          /* SERRY_EP_BY_EXPERT, _PADDED or _PER_RANK */
  uint32_t fp8;             /* 0, SERRY_EP_FP8 or SERRY_EP_FP8_ROUND_SCALES: rows are dispatched in FP8, and combined in dtype */
  uint32_t gpu;             /* 0: the rows are host memory. Otherwise one more than the ordinal of their GPU: see serry_gpu.h */
  uint32_t extra_bytes[SERRY_EP_MAX_EXTRA]; /* for each token, of further tensors that are dispatched with the rows */
  uint32_t block_rows;      /* of each expert with SERRY_EP_PADDED; 0: ranks * max_tokens. It may differ between ranks */
  uint32_t combine_only;    /* 1: dispatch moves the routing without the rows, and x is NULL on both sides */
  uint32_t encoding;        /* not 0: the caller's number for a format of one byte an element, in which x is dispatched as it is */
  uint32_t quiet;           /* 1: experts without a live replica are left out of the log and the metrics; the program reports them */
} serry_ep_config;

/* serry_ep_new makes a layer on any group. All of its active ranks call it with equal configs, and a replacement gets the layer that the
 * others have. Nothing needs a size: memory follows the rows of each step. Operations of the group may run between dispatch and
 * combine. A loss is reported by serry_ep_result alone, for each step by itself. After SERRY_ERR_EVICTED the output is undefined. */
SERRY_API int serry_ep_new(serry_group group, const serry_ep_config *config, serry_ep *ep, serry_error *error);

/* serry_ep_derive makes a layer with another config that shares the groups, the memory and the order of steps with one from
 * serry_ep_new. It is local: the ranks compare their configs in every step. Closing a derived layer only frees its handle. */
SERRY_API int serry_ep_derive(serry_ep ep, const serry_ep_config *config, serry_ep *derived, serry_error *error);

/* serry_ep_set_timeout sets how late a rank may be in the dispatches and combines that start from now on; 0: as in the group. */
SERRY_API int serry_ep_set_timeout(serry_ep ep, int64_t timeout, serry_error *error);

typedef struct serry_ep_info {
  uint32_t size;
  uint32_t joined;        /* 1: this process is a replacement, and has got a layer that the others had */
  uint32_t local_experts, reserved; /* how many experts this rank holds */
  uint64_t active[SERRY_MAX_RANKS / 64]; /* the ranks with which the next step starts, as far as this rank knows */
  uint64_t agreed[SERRY_MAX_RANKS / 64]; /* the ranks of the newest dispatch, combine or join: equal on all survivors after the same calls */
  uint64_t agreed_epoch;                 /* the epoch of agreed */
} serry_ep_info;

/* serry_ep_describe fills info, and copies at most capacity ids of this rank's experts, ascending. experts may be NULL. */
SERRY_API int serry_ep_describe(serry_ep ep, serry_ep_info *info, int32_t *experts, uint32_t capacity, serry_error *error);

/* serry_ep_count says where a dispatch of experts, [tokens][top_k], would go now: how many tokens to each rank, [ranks], how many
 * choices to each expert, [experts], and 1 where a token goes to a rank, [tokens][ranks]. It is local. */
SERRY_API int serry_ep_count(serry_ep ep, uint32_t tokens, const int64_t *experts, int32_t *per_rank, int32_t *per_expert, uint8_t *in_rank, serry_error *error);

/* serry_ep_slot_bytes is the slot_bytes of a group in which no step overflows; 0: a bad config. Deprecated: serry_ep_new needs no sizes. */
SERRY_API uint64_t serry_ep_slot_bytes(const serry_ep_config *config, uint32_t ranks);

/* serry_ep_open makes a layer whose steps are operations of a group that was made with pairs = 1, SERRY_RAISE and such slots. It is an
 * operation of the group, in which the ranks compare their configs. Deprecated: use serry_ep_new. */
SERRY_API int serry_ep_open(serry_group group, const serry_ep_config *config, serry_ep *ep, serry_error *error);

/* serry_ep_place changes the placement, on all ranks between the same two steps: to balance the load, or when the group has grown. */
SERRY_API int serry_ep_place(serry_ep ep, const int32_t *placement, uint32_t places, serry_error *error);

/* serry_ep_close ends it here and returns its memory; the group stays. Ranks that go on with a layer of serry_ep_new lose this one. */
SERRY_API int serry_ep_close(serry_ep ep, serry_error *error);

typedef struct serry_ep_batch {
  uint32_t size, tokens;  /* tokens may differ between ranks, and be 0 */
  const void *x;          /* [tokens][hidden] */
  const int32_t *experts; /* [tokens][top_k]; -1: none */
  const float *weights;   /* [tokens][top_k]; NULL: given to serry_ep_combine_weighted (SERRY_EP_PER_RANK: ones) */
  const float *scales;    /* with fp8: [tokens][hidden / 128, rounded up] if x is e4m3 already; NULL: x has dtype, and is cast */
  const void *extra[SERRY_EP_MAX_EXTRA]; /* [tokens][extra_bytes[i]] */
  serry_ep_routing routing; /* not 0: in place of experts, and of weights if that is NULL */
  const int64_t *experts64; /* not NULL: in place of experts */
  const char *invalid;      /* not NULL: why this rank has no valid batch. The step fails on all ranks with this text */
  const int32_t *renumber;  /* [renumber_count] or NULL: for each id that the program uses, the layer's expert, or -1 */
  uint64_t renumber_count;
  const struct serry_ep_destination *into; /* not NULL: GPU memory for the received rows (serry_gpu.h) */
  uint64_t layer; /* one more than the number of the model's layer (0 to 65534), which the ranks compare; 0: none */
  const int32_t *owners; /* [experts] on the host, or NULL: which holder computes each expert; -1 or a lost rank: the usual one */
} serry_ep_batch;

typedef struct serry_ep_block { /* the rows of one expert */
  int64_t expert, first, rows;
} serry_ep_block;

/* What a rank computes, in the order (expert, source, token, choice). The memory is the step's, until its release. */
typedef struct serry_ep_rows {
  uint32_t size, rows;          /* rows counts also those that only fill up (align) */
  const void *x;                /* [rows][hidden]; e4m3 with fp8 */
  const serry_ep_block *blocks; /* one for each expert of this rank, ascending; none with SERRY_EP_PER_RANK */
  uint32_t block_count, reserved;
  const int32_t *expert, *source, *token; /* [rows]: its expert, the rank that sent it, the token there; -1: only fills up */
  const float *scales;                   /* with fp8: [rows][hidden / 128, rounded up] */
  const void *extra[SERRY_EP_MAX_EXTRA]; /* [rows][extra_bytes[i]] */
  const int32_t *counts;                 /* [local_experts]: how many choices each expert of this rank has received */
  uint64_t local_experts;
  /* With SERRY_EP_PER_RANK the order is (source, token), and expert is NULL. */
  const int32_t *top_k_experts; /* [rows][top_k]: the index among this rank's experts; -1: another rank computes it */
  const float *top_k_weights;   /* [rows][top_k]; 0 where that is -1 */
  const int32_t *choice;        /* [rows]: which of its token's choices a row is; NULL with SERRY_EP_PER_RANK */
  uint64_t active[SERRY_MAX_RANKS / 64]; /* the ranks that took part in the dispatch */
} serry_ep_rows;

typedef struct serry_ep_output {
  uint32_t size, reserved;
  void *y;           /* [tokens][hidden] */
  uint8_t *missing;  /* [tokens] or NULL: of how many experts the token had to do without */
  float *lost_mass;  /* [tokens] or NULL: the sum of their weights */
  int32_t *missing_experts; /* [tokens][top_k] or NULL: the id of each such expert, and -1 for the other choices */
  int32_t *marked;   /* one number, or NULL: 1 if any rank has set serry_ep_combine_options.mark, and otherwise 0 */
} serry_ep_output;

SERRY_API int serry_ep_dispatch(serry_ep ep, const serry_ep_batch *batch, serry_ep_step *step, serry_error *error);
SERRY_API int serry_ep_receive(serry_ep_step step, serry_ep_rows *rows, serry_error *error);
SERRY_API int serry_ep_combine(serry_ep_step step, const void *y, serry_error *error); /* y: [rows][hidden], as received */
SERRY_API int serry_ep_result(serry_ep_step step, const serry_ep_output *output, serry_result *result, serry_error *error);

/* serry_ep_output_rows gives memory for y after serry_ep_receive. serry_ep_combine does not copy it, nor rows.x of a layer of serry_ep_new
 * that was overwritten with the results; neither may be written after that. If it fails with SERRY_ERR_MEMORY, release the step. */
SERRY_API int serry_ep_output_rows(serry_ep_step step, void **y, serry_error *error);

/* serry_ep_combine_weighted is serry_ep_combine with the weights, [tokens][top_k], of the tokens that this rank has dispatched. */
SERRY_API int serry_ep_combine_weighted(serry_ep_step step, const void *y, const float *weights, serry_error *error);

/* serry_ep_keep_routing keeps the routing of a received step until serry_ep_free_routing. If all ranks dispatch with theirs, the rows
 * arrive in the same order again. After a change of the active ranks or the placement such a step fails with SERRY_ERR_STEP,
 * but SERRY_EP_CONTINUE tolerates lost ranks: their rows keep their places, with the source -1, and their experts are missing. */
SERRY_API int serry_ep_keep_routing(serry_ep_step step, serry_ep_routing *routing, serry_error *error);
SERRY_API void serry_ep_free_routing(serry_ep_routing routing);

/* serry_ep_reserve sets x and scales in rows before serry_ep_receive, which will put the data there. It needs SERRY_EP_PADDED. */
SERRY_API int serry_ep_reserve(serry_ep_step step, serry_ep_rows *rows, serry_error *error);

/* serry_ep_keep_rows makes rows.x (with scales, extra and top_k_weights) or the memory of serry_ep_output_rows outlast the step, the layer
 * and the world, until serry_ep_free_rows. It needs a layer of serry_ep_new. */
SERRY_API int serry_ep_keep_rows(serry_ep_step step, const void *rows, serry_ep_memory *memory, serry_error *error);
SERRY_API void serry_ep_free_rows(serry_ep_memory memory);

/* serry_ep_check returns why a received step will fail, if that is known. With other steps under way, serry_ep_receive only gives no rows. */
SERRY_API int serry_ep_check(serry_ep_step step, serry_error *error);

/* serry_ep_fail takes the place of combine and result: the step fails on all ranks with this text. It waits for that outcome, and returns
 * it; or SERRY_ERR_ARGUMENT, without waiting, if an earlier step is not combined yet. Release the step afterwards. */
SERRY_API int serry_ep_fail(serry_ep_step step, const char *why, serry_error *error);

/* serry_ep_release gives the step's memory back. Before its result it gives the step up, on all ranks. */
SERRY_API void serry_ep_release(serry_ep_step step);

/* ---- memory ---- */

/* serry_alloc gives memory to send from and to receive in: aligned to 128 bytes, zero, and all there, so that no operation waits for a
 * page. The processes of this host share it, as far as there is room (SERRY_SHM_BYTES): they read a large input of an operation where it
 * lies, unless it must be copied anyway (all_reduce in place with SERRY_CONTINUE, all_to_all in place, premultiplied, in several pieces).
 * Without room it is private, and they get copies as of any other. It may outlive the world. A forked child does not have it. */
SERRY_API int serry_alloc(serry_group world, size_t bytes, void **memory, serry_error *error);
SERRY_API void serry_free(void *memory);

/* ---- the library ---- */

/* serry_version is the release, as "MAJOR.MINOR.PATCH"; serry_abi is SERRY_ABI. */
SERRY_API const char *serry_version(void);
SERRY_API int serry_abi(void);

/* serry_status copies the output of `serry status --json` if it fits, and returns its size with the final 0. 0: an error. */
SERRY_API size_t serry_status(serry_group world, char *to, size_t capacity, serry_error *error);

/* serry_set_interrupt has check called about every 100 ms by each thread that waits in a call of this library. If it returns
 * anything but 0 the call gives up (SERRY_ERR_INTERRUPTED). After a collective or a step, the others lose this rank if it ends
 * or closes; a subgroup or layer fails on all if it carries on. check must not call this library. NULL: nobody is asked. */
SERRY_API void serry_set_interrupt(int (*check)(void));

#ifdef __cplusplus
}
template <class T> inline T serry_init_() { T t{}; t.size = sizeof(T); return t; }
#endif

/* A program that makes no transfers needs a copy of this file alone. */
#ifdef __has_include
#if __has_include("serry_engine.h")
#include "serry_engine.h"
#endif
#endif
#endif
