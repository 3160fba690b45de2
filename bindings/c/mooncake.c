//go:build linux && cgo

/* mooncake.c: the functions of mooncake.h, each in front of the Go function of the same name. */
#include "mooncake.h"

#include "_cgo_export.h"
#include "guest.h"

#include <stdio.h>

/* refused reports, and logs, that this process must not enter Go. */
static int refused(void) {
  if (!is_forked()) return 0;
  fputs("serry: mooncake cannot be used in a process that was forked after libserry was loaded; use spawn, or exec after the fork\n",
        stderr);
  return 1;
}

int serry_mooncake_open(const char *name, const char *metadata, const char *protocol, const char *devices, uint64_t *engine, int *port) {
  protect_stacks();
  return refused() ? -1 : goMooncakeOpen(name, metadata, protocol, devices, engine, port);
}

void serry_mooncake_close(uint64_t engine) {
  if (!is_forked()) goMooncakeClose(engine);
}

int serry_mooncake_register(uint64_t engine, const uint64_t *addresses, const uint64_t *sizes, size_t count) {
  return refused() ? -1 : goMooncakeRegister(engine, addresses, sizes, count);
}

int serry_mooncake_unregister(uint64_t engine, const uint64_t *addresses, size_t count) {
  return refused() ? -1 : goMooncakeUnregister(engine, addresses, count);
}

int serry_mooncake_transfer(uint64_t engine, const char *peer, int op, const uint64_t *entries, size_t count, const char *notification,
                            uint64_t *batch, uintptr_t stream) {
  return refused() ? -1 : goMooncakeTransfer(engine, peer, op, entries, count, notification, batch, stream);
}

int serry_mooncake_status(uint64_t engine, uint64_t batch, int wait) { return refused() ? -1 : goMooncakeStatus(engine, batch, wait); }

uintptr_t serry_mooncake_alloc(uint64_t engine, size_t bytes) { return refused() ? 0 : goMooncakeAlloc(engine, bytes); }

int serry_mooncake_free(uint64_t engine, uintptr_t address) { return refused() ? -1 : goMooncakeFree(engine, address); }

int serry_mooncake_copy(uint64_t engine, uintptr_t to, uintptr_t from, size_t bytes) {
  return refused() ? -1 : goMooncakeCopy(engine, to, from, bytes);
}

uint64_t serry_mooncake_first_buffer(uint64_t engine, const char *peer) { return refused() ? 0 : goMooncakeFirstBuffer(engine, peer); }

int serry_mooncake_bear_pauses(uint64_t engine) { return refused() ? -1 : goMooncakeBearPauses(engine); }

int serry_mooncake_probe(uint64_t engine, const char *peer) { return refused() ? -1 : goMooncakeProbe(engine, peer); }

char *serry_mooncake_notifications(uint64_t engine) { return refused() ? NULL : goMooncakeNotifications(engine); }

int serry_mooncake_address(uint64_t engine, char *text, size_t capacity) {
  return refused() ? -1 : goMooncakeAddress(engine, text, capacity);
}

int serry_mooncake_register_private(uint64_t engine, uint64_t address, uint64_t size) {
  return refused() ? -1 : goMooncakeRegisterPrivate(engine, address, size);
}

int32_t serry_mooncake_segment(uint64_t engine, const char *peer) { return refused() ? -1 : goMooncakeSegment(engine, peer); }

int serry_mooncake_notify(uint64_t engine, uint64_t segment, struct notify_msg *notification) {
  return refused() ? -1 : goMooncakeNotify(engine, segment, notification);
}

struct notify_msg *serry_mooncake_take_notifications(uint64_t engine, int *count) {
  return refused() ? NULL : goMooncakeTakeNotifications(engine, count);
}

uint64_t serry_mooncake_tasks_new(uint64_t engine) { return refused() ? 0 : goMooncakeTasksNew(engine); }

int serry_mooncake_tasks_submit(uint64_t engine, uint64_t batch, struct transfer_request *requests, size_t count,
                                struct notify_msg *notification) {
  return refused() ? -1 : goMooncakeTasksSubmit(engine, batch, requests, count, notification);
}

int serry_mooncake_tasks_status(uint64_t engine, uint64_t batch, int all, size_t request, struct transfer_status *status) {
  return refused() ? -1 : goMooncakeTasksStatus(engine, batch, all, request, status);
}

int serry_mooncake_tasks_free(uint64_t engine, uint64_t batch) { return refused() ? -1 : goMooncakeTasksFree(engine, batch); }

int64_t serry_mooncake_store_open(const char *config, uint64_t engine) {
  protect_stacks();
  return refused() ? -1 : goMooncakeStoreOpen(config, engine);
}

int serry_mooncake_store_close(uint64_t store) { return is_forked() ? 0 : goMooncakeStoreClose(store); }

int64_t serry_mooncake_store_one(uint64_t store, int op, const void *key, size_t key_bytes, const void *data, uint64_t bytes,
                                 const void *options, uint64_t *handle) {
  return refused() ? -1 : goMooncakeStoreOne(store, op, key, key_bytes, (uintptr_t)data, bytes, options, handle);
}

int serry_mooncake_store_batch(uint64_t store, int op, const serry_mooncake_columns *columns, const void *options) {
  return refused() ? -1 : goMooncakeStoreBatch(store, op, (serry_mooncake_columns *)columns, options);
}

int serry_mooncake_store_keys(uint64_t store, int op, const void *keys, size_t key_bytes, size_t count, const void *options,
                              int64_t *results) {
  return refused() ? -1 : goMooncakeStoreKeys(store, op, keys, key_bytes, count, options, results);
}

char *serry_mooncake_store_control(uint64_t store, const char *request) {
  return refused() ? NULL : goMooncakeStoreControl(store, request);
}
