// Package prefix records which prompt prefixes an engine has in its KV cache. It has no clock, lock or I/O.
//
// # An engine's cache
//
// An [Index] has only an instance's own caches. The proxy skips the events of a store beside the engine: those with the medium "cpu" in
// lower case or "EXTERNAL", with an ownership, or with the locality "REMOTE". Of a hybrid model, it follows only the first cache group with
// full attention.
//
// If vLLM holds a block twice, the block stays until both copies are evicted. If the second copy's event starts at a prompt's first block,
// it looks like that of a cache hit, and is not counted.
//
// If no event confirms a computed prompt within 2 s, the index assumes that it is cached.
//
// # The store
//
// A [Pool] follows the events of a KV store. A prompt's leading blocks count as fetchable if they are in memory or on a disk, and have lost
// none of their objects. A block that was already missing an object when the proxy first heard of it counts as whole.
//
// In the following cases the proxy also uses its estimate from the routing history. Without --store-tokens, that is what some prefiller
// holds now.
//
//   - Events were missed or the connection was lost, and the master has not yet sent the pool's contents again. Mooncake's own master never
//     sends them.
//   - A prefiller's events are missing, or do not confirm its prompts.
//   - No key has matched a block, as with LMCache.
//   - The prompt has media.
package prefix
