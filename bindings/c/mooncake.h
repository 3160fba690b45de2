/* mooncake.h: what the Python module mooncake.engine calls. It is private to serry-mooncake, and may change in any release.
 *
 * The functions return Mooncake's codes, 0 or a negative number, and log the reason of an error on stderr. A notification is JSON:
 * {"name": ..., "notify_msg": ...}. */
#ifndef SERRY_MOONCAKE_H
#define SERRY_MOONCAKE_H

#include "serry.h"

/* The handle is also valid as serry_config.engine. */
SERRY_API int serry_mooncake_open(const char *name, const char *metadata, const char *protocol, const char *devices, uint64_t *engine,
                                  int *port);
SERRY_API void serry_mooncake_close(uint64_t engine);

SERRY_API int serry_mooncake_register(uint64_t engine, const uint64_t *addresses, const uint64_t *sizes, size_t count);
SERRY_API int serry_mooncake_unregister(uint64_t engine, const uint64_t *addresses, size_t count);

/* entries holds count local addresses, then count remote addresses, then count sizes. notification may be NULL. With batch NULL the
 * call waits for the end of the transfer; otherwise it stores a handle for serry_mooncake_status. */
SERRY_API int serry_mooncake_transfer(uint64_t engine, const char *peer, int op, const uint64_t *entries, size_t count,
                                      const char *notification, uint64_t *batch);

/* serry_mooncake_status returns 0 (running), 1 (done), -1 (failed) or -2 (timed out). All but 0 end the handle. */
SERRY_API int serry_mooncake_status(uint64_t engine, uint64_t batch, int wait);

/* serry_mooncake_first_buffer returns 0 after an error. */
SERRY_API uint64_t serry_mooncake_first_buffer(uint64_t engine, const char *peer);
SERRY_API int serry_mooncake_probe(uint64_t engine, const char *peer);

/* serry_mooncake_notifications returns a JSON array, for serry_free, or NULL if none has arrived. */
SERRY_API char *serry_mooncake_notifications(uint64_t engine);

#endif
