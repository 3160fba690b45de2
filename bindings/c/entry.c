//go:build linux && cgo

/* entry.c: the functions of serry.h, each in front of the Go function of the same name. */
#include "_cgo_export.h"
#include "guest.h"

#include <stdlib.h>
#include <string.h>

static int forked(serry_error *error) {
  static const char text[] = "serry: this process was forked from one that has loaded the library: start it with exec (spawn, forkserver)";
  if (!error || error->size < offsetof(serry_error, text) + sizeof text) return SERRY_ERR_FORK;
  const uint32_t size = error->size;
  memset(error, 0, offsetof(serry_error, text));
  error->size = size, error->code = SERRY_ERR_FORK, error->rank = error->peer = -1;
  memcpy(error->text, text, sizeof text);
  if (size >= offsetof(serry_error, may_land) + sizeof error->may_land) error->may_land = 0;
  if (size > offsetof(serry_error, field)) error->reason = error->on_all_ranks = error->field[0] = 0;
  return SERRY_ERR_FORK;
}

/* GO returns what Go does, if this process may enter it. */
#define GO(call)                                \
  do {                                          \
    if (is_forked()) return forked(error);      \
    const float_mode mode = plain_floats();     \
    const int code = (call);                    \
    restore_floats(mode);                       \
    return code;                                \
  } while (0)

/* SET_UP is GO for the calls that open or make something. They are rare enough for a system call for each signal. */
#define SET_UP(call) GO((protect_stacks(), (call)))

int serry_run(serry_group group, const serry_call *call, serry_result *result, serry_error *error) {
  GO(goRun(group, call, result, error));
}

int serry_start(serry_group group, const serry_call *call, serry_work *work, serry_error *error) {
  GO(goStart(group, call, work, error));
}

int serry_wait(serry_work work, int64_t timeout, serry_result *result, serry_error *error) {
  GO(goWait(work, timeout, result, error));
}

int serry_done(serry_work work) { return is_forked() || goDone(work); }

int serry_on_done(serry_work work, void (*f)(void *arg), void *arg, serry_error *error) { GO(goOnDone(work, f, arg, error)); }

void serry_work_free(serry_work work) {
  if (!is_forked()) goWorkFree(work);
}

int serry_join(const serry_config *config, int64_t timeout, serry_group *world, serry_joined *joined, serry_error *error) {
  SET_UP(goJoin(config, timeout, world, joined, error));
}

size_t serry_attached(serry_group world, void *to, size_t capacity) { return is_forked() ? 0 : goAttached(world, to, capacity); }

size_t serry_invite(serry_group world, char *to, size_t capacity, serry_error *error) {
  return is_forked() ? forked(error), 0 : goInvite(world, to, capacity, error);
}

int serry_waiting(serry_group world, uint64_t ranks[SERRY_MAX_RANKS / 64], serry_error *error) { GO(goWaiting(world, ranks, error)); }

int serry_boundary(serry_group world, void (*attach)(void *arg, void (*give)(void *to, const void *bytes, size_t n), void *to),
                   void *arg, int64_t timeout, uint64_t *count, uint32_t *joined, serry_error *error) {
  GO(goBoundary(world, attach, arg, timeout, count, joined, error));
}

int serry_admit(serry_group world, uint64_t ranks[SERRY_MAX_RANKS / 64], int64_t timeout, serry_error *error) {
  GO(goAdmit(world, ranks, timeout, error));
}

int serry_leave(serry_group world, int64_t timeout, serry_error *error) { GO(goLeave(world, timeout, error)); }

int serry_group_new(serry_group parent, const int32_t *ranks, uint32_t count, const serry_group_config *config, serry_group *group,
                    serry_error *error) {
  SET_UP(goGroupNew(parent, ranks, count, config, group, error));
}

int serry_groups(serry_group world, serry_group *groups, uint32_t capacity, uint32_t *count, serry_error *error) {
  GO(goGroups(world, groups, capacity, count, error));
}

int serry_close(serry_group group, serry_error *error) { GO(goClose(group, error)); }

int serry_abort(serry_group group, const char *reason, serry_error *error) { GO(goAbort(group, reason, error)); }

int serry_give_up(serry_group group, serry_error *error) { GO(goGiveUp(group, error)); }

int serry_resume(serry_group group, serry_result *now, serry_error *error) { GO(goResume(group, now, error)); }

int serry_discard_messages(serry_group group, serry_error *error) { GO(goDiscardMessages(group, error)); }

int serry_group_info(serry_group group, serry_info *info, serry_error *error) { GO(goGroupInfo(group, info, error)); }

int serry_mirror(serry_group group, int32_t *ranks, uint32_t count, serry_error *error) { GO(goMirror(group, ranks, count, error)); }

int serry_next_event(serry_group world, int64_t timeout, serry_event *event, serry_error *error) {
  GO(goNextEvent(world, timeout, event, error));
}

uint64_t serry_ep_slot_bytes(const serry_ep_config *config, uint32_t ranks) { return is_forked() ? 0 : goEPSlotBytes(config, ranks); }

int serry_ep_open(serry_group group, const serry_ep_config *config, serry_ep *ep, serry_error *error) {
  SET_UP(goEPOpen(group, config, ep, error));
}

int serry_ep_new(serry_group group, const serry_ep_config *config, serry_ep *ep, serry_error *error) {
  SET_UP(goEPNew(group, config, ep, error));
}

int serry_ep_derive(serry_ep ep, const serry_ep_config *config, serry_ep *derived, serry_error *error) {
  GO(goEPDerive(ep, config, derived, error));
}

int serry_ep_set_timeout(serry_ep ep, int64_t timeout, serry_error *error) { GO(goEPSetTimeout(ep, timeout, error)); }

int serry_gpu_prepare(int32_t device, serry_error *error) { GO(goGPUPrepare(device, error)); }

int serry_gpu_new_stream(int32_t device, uint64_t *stream, serry_error *error) { GO(goGPUNewStream(device, stream, error)); }

void serry_gpu_on_exhaustion(void (*release)(int32_t device)) {
  if (!is_forked()) goGPUOnExhaustion(release);
}

int serry_gpu_check(int32_t device, serry_error *error) { GO(goGPUCheck(device, error)); }

int serry_gpu_fetch(serry_group group, void *to, const void *from, uint64_t bytes, uint64_t stream, serry_error *error) {
  GO(goGPUFetch(group, to, from, bytes, stream, error));
}

int serry_ep_reserve_gpu(serry_ep ep, int32_t device, uint64_t bytes, serry_error *error) { GO(goEPReserveGPU(ep, device, bytes, error)); }

int serry_ep_set_allocator(serry_ep ep, const serry_gpu_allocator *allocator, serry_error *error) {
  GO(goEPSetAllocator(ep, allocator, error));
}

int serry_ep_set_stream(serry_ep ep, uint64_t stream, serry_error *error) { GO(goEPSetStream(ep, stream, error)); }

int serry_ep_describe(serry_ep ep, serry_ep_info *info, int32_t *experts, uint32_t capacity, serry_error *error) {
  GO(goEPDescribe(ep, info, experts, capacity, error));
}

int serry_ep_count(serry_ep ep, uint32_t tokens, const int64_t *experts, int32_t *per_rank, int32_t *per_expert, uint8_t *in_rank,
                   serry_error *error) {
  GO(goEPCount(ep, tokens, experts, per_rank, per_expert, in_rank, error));
}

int serry_eplb(const serry_eplb_problem *problem, int32_t *placement, serry_error *error) { GO(goEPLB(problem, placement, error)); }

int serry_ep_place(serry_ep ep, const int32_t *placement, uint32_t places, serry_error *error) {
  GO(goEPPlace(ep, placement, places, error));
}

int serry_ep_load_experts(serry_ep ep, const char *name, serry_error *error) { GO(goEPLoadExperts(ep, name, error)); }

int serry_ep_attach(serry_ep ep, const void *state, uint32_t bytes, serry_error *error) { GO(goEPAttach(ep, state, bytes, error)); }

int serry_ep_attached(serry_ep ep, void *state, uint32_t *bytes, serry_error *error) { GO(goEPAttached(ep, state, bytes, error)); }

int serry_elastic_new(serry_ep ep, const serry_elastic_config *config, serry_elastic *elastic, serry_error *error) {
  SET_UP(goElasticNew(ep, config, elastic, error));
}

int serry_elastic_sync(serry_elastic elastic, serry_elastic_status *status, serry_error *error) {
  GO(goElasticSync(elastic, status, error));
}

int serry_elastic_derive(serry_elastic elastic, uint32_t layer, const serry_ep_config *config, serry_ep *derived, serry_error *error) {
  GO(goElasticDerive(elastic, layer, config, derived, error));
}

int serry_elastic_slots(serry_elastic elastic, uint32_t layer, int32_t *slots, serry_error *error) {
  GO(goElasticSlots(elastic, layer, slots, error));
}

int serry_elastic_speeds(serry_elastic elastic, uint32_t *speeds, uint32_t ranks, serry_error *error) {
  GO(goElasticSpeeds(elastic, speeds, ranks, error));
}

int serry_elastic_drain(serry_elastic elastic, uint32_t *done, serry_error *error) { GO(goElasticDrain(elastic, done, error)); }

int serry_elastic_rewrite(serry_elastic elastic, uint64_t weights_version, void (*write)(void *arg), void *arg, serry_error *error) {
  GO(goElasticRewrite(elastic, weights_version, write, arg, error));
}

int serry_elastic_close(serry_elastic elastic, serry_error *error) { GO(goElasticClose(elastic, error)); }

int serry_ep_close(serry_ep ep, serry_error *error) { GO(goEPClose(ep, error)); }

int serry_ep_dispatch(serry_ep ep, const serry_ep_batch *batch, serry_ep_step *step, serry_error *error) {
  GO(goEPDispatch(ep, batch, step, error));
}

int serry_ep_receive(serry_ep_step step, serry_ep_rows *rows, serry_error *error) { GO(goEPReceive(step, rows, error)); }

int serry_ep_combine(serry_ep_step step, const void *y, serry_error *error) { GO(goEPCombine(step, y, NULL, NULL, NULL, error)); }

int serry_ep_combine_weighted(serry_ep_step step, const void *y, const float *weights, serry_error *error) {
  GO(goEPCombine(step, y, weights, NULL, NULL, error));
}

int serry_ep_combine_if_routed(serry_ep_step step, const void *y, const float *weights, const int64_t *experts, int32_t *started,
                               serry_error *error) {
  GO(goEPCombine(step, y, weights, experts, started, error));
}

int serry_steps(serry_steps_call *call, serry_error *error) { GO(goSteps(call, error)); }

int serry_serving(serry_group group, uint32_t verb, int64_t *value, serry_error *error) { GO(goServing(group, verb, value, error)); }

int serry_elastic_planned(serry_elastic elastic, uint32_t layer, int32_t *planned, serry_error *error) {
  GO(goElasticPlanned(elastic, layer, planned, error));
}

void serry_step_forget(serry_ep_step step) {
  if (!is_forked()) goStepForget(step);
}

int serry_lanes(int call, uint64_t object, uint64_t *words, void *data, size_t bytes, serry_error *error) {
  GO(goLanes(call, object, words, data, bytes, error));
}

int serry_ep_replay_dispatch(serry_ep ep, const serry_ep_batch *batch, serry_ep_step *step, serry_result *result, serry_error *error) {
  GO(goEPReplayDispatch(ep, batch, step, result, error));
}

int serry_ep_replay_combine(serry_ep_step step, serry_ep_replayed_combine *combine, serry_result *result, serry_error *error) {
  GO(goEPReplayCombine(step, combine, result, error));
}

int serry_ep_prepare_combine(serry_ep_step step, const serry_ep_combine_options *options, serry_error *error) {
  GO(goEPPrepareCombine(step, options, error));
}
int serry_ep_output_rows(serry_ep_step step, void **y, serry_error *error) { GO(goEPOutputRows(step, y, error)); }

int serry_ep_keep_routing(serry_ep_step step, serry_ep_routing *routing, serry_error *error) {
  GO(goEPKeepRouting(step, routing, error));
}

void serry_ep_free_routing(serry_ep_routing routing) {
  if (!is_forked()) goEPFreeRouting(routing);
}

int serry_ep_result(serry_ep_step step, const serry_ep_output *output, serry_result *result, serry_error *error) {
  GO(goEPResult(step, output, result, error));
}

int serry_ep_reserve(serry_ep_step step, serry_ep_rows *rows, serry_error *error) { GO(goEPReserve(step, rows, error)); }

int serry_ep_keep_rows(serry_ep_step step, const void *rows, serry_ep_memory *memory, serry_error *error) {
  GO(goEPKeepRows(step, rows, memory, error));
}

void serry_ep_free_rows(serry_ep_memory memory) {
  if (!is_forked()) goEPFreeRows(memory);
}

int serry_ep_check(serry_ep_step step, serry_error *error) { GO(goEPCheck(step, error)); }

int serry_ep_fail(serry_ep_step step, const char *why, serry_error *error) { GO(goEPFail(step, why, error)); }

void serry_ep_release(serry_ep_step step) {
  if (!is_forked()) goEPRelease(step);
}

int serry_engine_open(const serry_engine_config *config, int64_t timeout, serry_engine *engine, serry_error *error) {
  SET_UP(goEngineOpen(config, timeout, engine, error));
}

int serry_engine_describe(serry_engine engine, serry_engine_info *info, serry_error *error) {
  GO(goEngineDescribe(engine, info, error));
}

int serry_engine_close(serry_engine engine, serry_error *error) {
  GO(goEngineClose(engine, error));
}

int serry_engine_register(serry_engine engine, const serry_memory *memory, serry_key *key, serry_error *error) {
  GO(goEngineRegister(engine, memory, key, error));
}

int serry_engine_unregister(serry_engine engine, const serry_key *key, serry_error *error) {
  GO(goEngineUnregister(engine, key, error));
}

int serry_engine_connect(serry_engine engine, const char *name, int64_t timeout, serry_peer *peer, serry_error *error) {
  GO(goEngineConnect(engine, name, timeout, peer, error));
}

void serry_engine_peer_free(serry_peer peer) {
  if (!is_forked()) goEnginePeerFree(peer);
}

int serry_engine_regions(serry_peer peer, int64_t timeout, serry_region **regions, uint32_t *count, serry_error *error) {
  GO(goEngineRegions(peer, timeout, regions, count, error));
}

int serry_engine_transfer(serry_peer peer, const serry_transfer *transfer, serry_error *error) {
  GO(goEngineTransfer(peer, transfer, error));
}

int serry_engine_submit(serry_peer peer, const serry_transfer *transfer, serry_batch *batch, serry_error *error) {
  GO(goEngineSubmit(peer, transfer, batch, error));
}

int serry_engine_wait(serry_batch batch, int64_t timeout, serry_error *error) {
  GO(goEngineWait(batch, timeout, error));
}

int serry_engine_poll(serry_batch batch, int *done, serry_error *error) {
  GO(goEnginePoll(batch, done, error));
}

int serry_engine_cancel(serry_batch batch, serry_error *error) {
  GO(goEngineCancel(batch, error));
}

void serry_engine_batch_free(serry_batch batch) {
  if (!is_forked()) goEngineBatchFree(batch);
}

int serry_engine_notify(serry_peer peer, const void *message, size_t bytes, int64_t timeout, serry_error *error) {
  GO(goEngineNotify(peer, message, bytes, timeout, error));
}

int serry_engine_notification(serry_engine engine, int64_t timeout, serry_notification *notification, serry_error *error) {
  GO(goEngineNotification(engine, timeout, notification, error));
}

int serry_kv_open(const serry_kv_config *config, serry_kv *kv, serry_error *error) { SET_UP(goKVOpen(config, kv, error)); }

int serry_kv_describe(serry_kv kv, serry_kv_info *info, serry_error *error) { GO(goKVDescribe(kv, info, error)); }

int serry_kv_close(serry_kv kv, serry_error *error) { GO(goKVClose(kv, error)); }

int serry_kv_mount_disk(serry_kv kv, const char *path, uint64_t bytes, serry_error *error) { GO(goKVMountDisk(kv, path, bytes, error)); }

int serry_kv_register(serry_kv kv, void *data, uint64_t bytes, serry_error *error) { GO(goKVRegister(kv, (uintptr_t)data, bytes, error)); }

int serry_kv_unregister(serry_kv kv, void *data, serry_error *error) { GO(goKVUnregister(kv, (uintptr_t)data, error)); }

int serry_kv_put(serry_kv kv, const void *key, size_t key_bytes, const void *value, uint64_t bytes, const serry_kv_options *options,
                 serry_error *error) {
  GO(goKVOne(kv, SERRY_KV_PUT, key, key_bytes, (uintptr_t)value, bytes, options, NULL, error));
}

int serry_kv_get(serry_kv kv, const void *key, size_t key_bytes, void *buffer, uint64_t capacity, uint64_t *bytes, serry_error *error) {
  GO(goKVOne(kv, SERRY_KV_GET, key, key_bytes, (uintptr_t)buffer, capacity, NULL, bytes, error));
}

int serry_kv_exists(serry_kv kv, const void *key, size_t key_bytes, uint64_t *bytes, serry_error *error) {
  GO(goKVOne(kv, SERRY_KV_EXISTS, key, key_bytes, 0, 0, NULL, bytes, error));
}

int serry_kv_remove(serry_kv kv, const void *key, size_t key_bytes, const serry_kv_options *options, serry_error *error) {
  GO(goKVOne(kv, SERRY_KV_REMOVE, key, key_bytes, 0, 0, options, NULL, error));
}

int serry_kv_remove_matching(serry_kv kv, const char *pattern, const serry_kv_options *options, uint64_t *removed, serry_error *error) {
  GO(goKVRemoveMatching(kv, pattern, options, removed, error));
}

int serry_kv_batch(serry_kv kv, int op, serry_kv_item *items, size_t count, const serry_kv_options *options, serry_error *error) {
  GO(goKVBatch(kv, op, items, count, options, error));
}

int serry_alloc(serry_group world, size_t bytes, void **memory, serry_error *error) { GO(goAlloc(world, bytes, memory, error)); }

void serry_free(void *memory) {
  if (memory && !is_forked() && !goFree(memory)) free(memory);
}

const char *serry_version(void) {
  static const char *version; /* of a forked child, too, if it was asked before */
  if (!version && !is_forked()) version = goVersion();
  return version ? version : "";
}

int serry_abi(void) { return SERRY_ABI; }

size_t serry_status(serry_group world, char *to, size_t capacity, serry_error *error) {
  return is_forked() ? forked(error), 0 : goStatus(world, to, capacity, error);
}

void serry_set_interrupt(int (*check)(void)) {
  if (!is_forked()) goSetInterrupt(check);
}

int serry_weights_open(serry_engine engine, const serry_weights_config *config, serry_weights *weights, serry_error *error) {
  SET_UP(goWeightsOpen(engine, config, weights, error));
}

int serry_weights_close(serry_weights weights, serry_error *error) { GO(goWeightsClose(weights, error)); }

int serry_weights_rebind(serry_weights weights, const serry_weights_slice *slices, uint32_t count, serry_error *error) {
  GO(goWeightsRebind(weights, slices, count, error));
}

int serry_weights_write(serry_weights weights, uint32_t slice, const void *data, uint64_t bytes, serry_error *error) {
  GO(goWeightsWrite(weights, slice, data, bytes, error));
}

int serry_weights_publish(serry_weights weights, uint64_t version, serry_error *error) { GO(goWeightsPublish(weights, version, error)); }

int serry_weights_fetch(serry_weights weights, uint64_t *version, const char *peers, int64_t timeout, serry_error *error) {
  GO(goWeightsFetch(weights, version, peers, timeout, error));
}

int serry_weights_find(serry_weights weights, uint64_t *version, const char *peers, int64_t timeout, serry_error *error) {
  GO(goWeightsFind(weights, version, peers, timeout, error));
}

int serry_weights_select(serry_weights weights, const serry_weights_slice *slices, uint32_t count, serry_error *error) {
  GO(goWeightsSelect(weights, slices, count, error));
}

int serry_weights_discard(serry_weights weights, serry_error *error) { GO(goWeightsDiscard(weights, error)); }

int serry_weights_wait(serry_weights weights, int64_t timeout, serry_error *error) { GO(goWeightsWait(weights, timeout, error)); }

int serry_weights_poll(serry_weights weights, serry_weights_status *status, serry_error *error) {
  GO(goWeightsPoll(weights, status, error));
}

int serry_weights_switch(serry_weights weights, uint64_t vote, const uint64_t *votes, uint32_t count, serry_error *error) {
  GO(goWeightsSwitch(weights, vote, votes, count, error));
}

int serry_weights_read(serry_weights weights, uint32_t slice, void *data, uint64_t bytes, serry_error *error) {
  GO(goWeightsRead(weights, slice, data, bytes, error));
}

int serry_weights_describe(serry_weights weights, char *text, uint64_t *bytes, serry_error *error) {
  GO(goWeightsDescribe(weights, text, bytes, error));
}
