/* serry_engine.h: one-sided reads and writes between processes that share no group. The conventions of serry.h apply. */
#ifndef SERRY_ENGINE_H
#define SERRY_ENGINE_H

#include "serry.h"

#ifdef __cplusplus
extern "C" {
#endif

/* The target registers memory and gives the key to its peers, or lists it. It need not call anything while they read and write.
 *
 *     serry_engine_open(&config, 0, &engine, &error);
 *     serry_engine_register(engine, &memory, &key, &error);
 *     serry_engine_connect(engine, "host:port", 0, &peer, &error);
 *     serry_engine_transfer(peer, &transfer, &error);
 *
 * Success means that all bytes are in their destination. Once a batch has ended, in whatever way, its local memory is not touched
 * again; if it failed, serry_error.may_land says whether its writes may still arrive. The requests of a batch are not ordered.
 * Regions and local memory may be on a GPU; that has not run on a real one. */
typedef uint64_t serry_engine;
typedef uint64_t serry_peer; /* one process; after it has restarted, connect again */
typedef uint64_t serry_batch; /* a transfer that was submitted */

#define SERRY_MAX_BATCH 1048576
#define SERRY_MAX_NOTIFICATION 1048576

typedef struct serry_engine_config {
  uint32_t size;
  uint32_t only_tcp; /* 1: TCP also within a host; 0: as SERRY_LINKS says */
  const char *name; /* NULL: "host:port" of the first listener */
  /* Hosts or interfaces, each with an optional ":port", separated by commas. NULL: SERRY_SOCKET_IFNAME, else the route to the
   * metadata server, else 127.0.0.1. */
  const char *listen;
  const char *metadata; /* where names are published: "http://host:8080/metadata" or "etcd://host:2379"; NULL: nowhere */
  const char *secret; /* NULL: SERRY_SECRET */
  const char *metrics; /* "host:port" of the Prometheus endpoint; NULL: SERRY_TRANSFER_METRICS_ADDR */
  const char *tls_cert, *tls_key, *tls_ca; /* PEM files, all or none: TCP then uses TLS, and both sides need a certificate of that CA */
  int64_t timeout; /* of a batch, which gets 1 s more for each 100 MB, and of calls to a peer; 0: 30 s */
  uint32_t no_checksum; /* 1: TCP data has no checksum; 0: as SERRY_CRC says */
  uint32_t only_rdma; /* require RDMA, and use it within a host too (SERRY_LINKS=rdma) */
  const char *devices; /* RDMA devices, such as "mlx5_0,mlx5_1", or "none" (SERRY_RDMA_DEVICES) */
} serry_engine_config;

typedef struct serry_engine_info {
  uint32_t size;
  uint32_t reserved;
  const char *name; /* valid until the engine is closed */
  const char *address; /* "host:port"; likewise */
} serry_engine_info;

/* serry_engine_open starts an engine. config may be NULL. */
SERRY_API int serry_engine_open(const serry_engine_config *config, int64_t timeout, serry_engine *engine, serry_error *error);
SERRY_API int serry_engine_describe(serry_engine engine, serry_engine_info *info, serry_error *error);

/* serry_engine_close ends the engine's batches, unregisters its memory, and ends the handles of its peers and batches. */
SERRY_API int serry_engine_close(serry_engine engine, serry_error *error);

/* A key grants access to one registration. It is plain data, which may be sent to peers in any way, and is never valid twice. */
typedef struct serry_key {
  uint64_t id, secret;
} serry_key;

enum { SERRY_READ_ONLY = 1, SERRY_LISTED = 2 }; /* peers cannot write; peers learn the key from serry_engine_regions */

typedef struct serry_memory {
  uint32_t size;
  uint32_t flags; /* SERRY_READ_ONLY, SERRY_LISTED */
  void *data; /* the engine's until it is unregistered; regions must not overlap */
  uint64_t bytes;
  const char *name; /* for serry_engine_regions; NULL, or unique in the engine */
} serry_memory;

SERRY_API int serry_engine_register(serry_engine engine, const serry_memory *memory, serry_key *key, serry_error *error);

/* After serry_engine_unregister has returned, no peer reads or writes the memory. It waits for no peer. */
SERRY_API int serry_engine_unregister(serry_engine engine, const serry_key *key, serry_error *error);

/* serry_engine_connect opens a peer by its published name or its "host:port". serry_engine_peer_free gives the handle back;
 * batches go on, and the engine keeps the connections. */
SERRY_API int serry_engine_connect(serry_engine engine, const char *name, int64_t timeout, serry_peer *peer, serry_error *error);
SERRY_API void serry_engine_peer_free(serry_peer peer);

typedef struct serry_region {
  serry_key key;
  uint64_t address, bytes; /* in the peer */
  const char *name;
} serry_region;

/* serry_engine_regions asks a peer for its listed regions. serry_free(*regions) frees them together with their names. */
SERRY_API int serry_engine_regions(serry_peer peer, int64_t timeout, serry_region **regions, uint32_t *count, serry_error *error);

enum { SERRY_READ = 0, SERRY_WRITE = 1 }; /* from the peer's region into local memory; the other way */

typedef struct serry_request {
  serry_key key; /* of the peer's region */
  uint64_t offset; /* in that region */
  void *local;
  uint64_t bytes;
  uint32_t op; /* SERRY_READ or SERRY_WRITE */
  uint32_t reserved;
} serry_request;

typedef struct serry_transfer {
  uint32_t size;
  uint32_t count; /* 1 to SERRY_MAX_BATCH */
  const serry_request *requests; /* borrowed for the call; the memory that they name, until the batch has ended */
  int64_t timeout; /* 0: the engine's */
  const void *notification; /* not NULL: delivered to the peer after all data */
  uint32_t notification_bytes; /* at most SERRY_MAX_NOTIFICATION */
  uint32_t unregistered_local; /* 1: local memory need not be registered */
  /* 0, or a CUstream of the GPU that holds the local memory (CU_STREAM_LEGACY for the default one): the batch starts when the work
   * that is now in it has run. Without one, GPU memory must be ready. */
  uintptr_t stream;
} serry_transfer;

/* serry_engine_transfer runs a batch to its end. SERRY_ERR_TIMEOUT and SERRY_ERR_INTERRUPTED also end it. */
SERRY_API int serry_engine_transfer(serry_peer peer, const serry_transfer *transfer, serry_error *error);

/* serry_engine_submit starts a batch, and waits for no peer. *batch must be given back with serry_engine_batch_free. */
SERRY_API int serry_engine_submit(serry_peer peer, const serry_transfer *transfer, serry_batch *batch, serry_error *error);

/* serry_engine_wait returns the outcome of a batch. After SERRY_ERR_TIMEOUT and SERRY_ERR_INTERRUPTED only the wait is over, and the
 * batch goes on; its own timeout gives SERRY_ERR_LATE. timeout 0: until the batch has ended. */
SERRY_API int serry_engine_wait(serry_batch batch, int64_t timeout, serry_error *error);

/* serry_engine_poll does not wait. If the batch has ended, it sets *done to 1 and returns the outcome; otherwise 0 and SERRY_OK. */
SERRY_API int serry_engine_poll(serry_batch batch, int *done, serry_error *error);

/* serry_engine_cancel ends a batch and returns its outcome: SERRY_ERR_CANCELED, unless it had ended before. */
SERRY_API int serry_engine_cancel(serry_batch batch, serry_error *error);

/* serry_engine_batch_free cancels the batch if it has not ended, and gives the handle back. */
SERRY_API void serry_engine_batch_free(serry_batch batch);

/* serry_engine_notify returns when the peer's engine has queued the message. */
SERRY_API int serry_engine_notify(serry_peer peer, const void *message, size_t bytes, int64_t timeout, serry_error *error);

typedef struct serry_notification {
  uint32_t size;
  uint32_t bytes;
  void *message; /* serry_free(message) frees it together with from */
  const char *from; /* the name of the sender */
} serry_notification;

/* serry_engine_notification takes the next notification, or returns SERRY_ERR_TIMEOUT. timeout 0: a minute; -1: it does not wait. */
SERRY_API int serry_engine_notification(serry_engine engine, int64_t timeout, serry_notification *notification, serry_error *error);

#ifdef __cplusplus
}
#endif

#endif
