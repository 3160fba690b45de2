/* transfer_engine.c: libtransfer_engine.so, which gives Mooncake's names to functions of libserry.so.0. */
#include "../mooncake.h"
#include "transfer_engine_c.h"

#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

extern char **environ;

/* The MC_ variables that the engine obeys, as in _variables.py of serry-mooncake, and then those of other programs. */
static const char quiet[] =
    "MC_CUSTOM_TOPO_JSON=MC_FORCE_TCP=MC_GID_INDEX=MC_HANDSHAKE_PORT=MC_IB_PCI_RELAXED_ORDERING=MC_IB_PORT="
    "MC_IB_SL=MC_IB_TC=MC_LEGACY_RPC_PORT_BINDING=MC_LOG_LEVEL=MC_MAX_MR_SIZE=MC_MAX_PRC_PORT=MC_MAX_RPC_PORT="
    "MC_METADATA_CLUSTER_ID=MC_MIN_PRC_PORT=MC_MIN_RPC_PORT=MC_MTU=MC_NUM_QP_PER_EP=MC_PKEY_INDEX="
    "MC_TCP_BIND_ADDRESS=MC_TCP_LANES_PER_PEER=MC_TCP_MAX_CONNECTIONS_PER_PEER=MC_TCP_PROTO=MC_TE_FILTERS="
    "MC_TE_FILTERS_EXCLUDE=MC_TRANSFER_TIMEOUT=MC_USE_IPV6="
    "MC_SID=MC_TMPDIR=MC_CONFIG_DIR=";

/* warn_of_ignored warns once in a process of each other MC_ variable. Values may be secrets, and are not shown. */
static void warn_of_ignored(void) {
  static atomic_flag warned = ATOMIC_FLAG_INIT;
  if (atomic_flag_test_and_set(&warned)) return;
  for (char **entry = environ; entry != NULL && *entry != NULL; entry++) {
    const int length = (int)strcspn(*entry, "=");
    if (strncmp(*entry, "MC_", 3) != 0 || strncmp(*entry, "MC_HOST_", 8) == 0 || strlen(*entry + length) < 2) continue;
    char name[128];
    snprintf(name, sizeof name, "%.*s=", length, *entry);
    if (strstr(quiet, name) == NULL) fprintf(stderr, "mooncake: ignoring the variable %.*s: serry has no such setting\n", length, *entry);
  }
}

static uint64_t handle(transfer_engine_t engine) { return (uintptr_t)engine; }

transfer_engine_t createTransferEngine(const char *metadata, const char *name, const char *host, uint64_t port, int discover) {
  (void)host, (void)port, (void)discover;
  warn_of_ignored();
  uint64_t engine;
  int bound;
  return serry_mooncake_open(name, metadata, "", "", &engine, &bound) == 0 ? (transfer_engine_t)(uintptr_t)engine : NULL;
}

void destroyTransferEngine(transfer_engine_t engine) {
  if (engine != NULL) serry_mooncake_close(handle(engine));
}

int getLocalIpAndPort(transfer_engine_t engine, char *text, size_t capacity) {
  return serry_mooncake_address(handle(engine), text, capacity);
}

int registerLocalMemory(transfer_engine_t engine, void *address, size_t bytes, const char *location, int for_peers) {
  (void)location;
  const uint64_t at = (uintptr_t)address, size = bytes;
  return for_peers ? serry_mooncake_register(handle(engine), &at, &size, 1) : serry_mooncake_register_private(handle(engine), at, size);
}

int unregisterLocalMemory(transfer_engine_t engine, void *address) {
  const uint64_t at = (uintptr_t)address;
  return serry_mooncake_unregister(handle(engine), &at, 1);
}

segment_id_t openSegment(transfer_engine_t engine, const char *name) { return serry_mooncake_segment(handle(engine), name); }

segment_id_t openSegmentNoCache(transfer_engine_t engine, const char *name) { return serry_mooncake_segment(handle(engine), name); }

int genNotifyInEngine(transfer_engine_t engine, uint64_t segment, notify_msg_t notification) {
  return serry_mooncake_notify(handle(engine), segment, &notification);
}

notify_msg_t *getNotifsFromEngine(transfer_engine_t engine, int *count) {
  if (count == NULL) return NULL;
  *count = 0;
  return serry_mooncake_take_notifications(handle(engine), count);
}

int freeNotifsMsgBuf(notify_msg_t *notifications, int count) {
  for (int i = 0; notifications != NULL && i < count; i++) {
    free(notifications[i].name);
    free(notifications[i].msg);
  }
  free(notifications);
  return 0;
}

batch_id_t allocateBatchID(transfer_engine_t engine, size_t expected) {
  (void)expected;
  const uint64_t batch = serry_mooncake_tasks_new(handle(engine));
  return batch != 0 ? batch : INVALID_BATCH;
}

int submitTransfer(transfer_engine_t engine, batch_id_t batch, struct transfer_request *requests, size_t count) {
  return serry_mooncake_tasks_submit(handle(engine), batch, requests, count, NULL);
}

int submitTransferWithNotify(transfer_engine_t engine, batch_id_t batch, struct transfer_request *requests, size_t count,
                             notify_msg_t notification) {
  return serry_mooncake_tasks_submit(handle(engine), batch, requests, count, &notification);
}

int getTransferStatus(transfer_engine_t engine, batch_id_t batch, size_t request, struct transfer_status *status) {
  return serry_mooncake_tasks_status(handle(engine), batch, 0, request, status);
}

int getBatchTransferStatus(transfer_engine_t engine, batch_id_t batch, struct transfer_status *status) {
  return serry_mooncake_tasks_status(handle(engine), batch, 1, 0, status);
}

int freeBatchID(transfer_engine_t engine, batch_id_t batch) { return serry_mooncake_tasks_free(handle(engine), batch); }
