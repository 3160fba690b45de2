// Package drill checks from outside whether a running proxy protects its streams.
//
// It asks each instance for a short text on each route, for its model and for each LoRA adapter. On the chat route, it also asks the model
// for a tool call and for JSON with a schema. It sends each request twice: with streaming, and then without.
//
// An instance fails the drill in these cases:
//
//   - It is not ready, lacks the plugin, or loses an answer.
//   - An answer that is not streamed would start again.
//   - A cut makes a tool call or a schema invalid.
//   - On some route, the answer was too short to cut in all of four tries.
//
// Drained instances are left out. A request that the engine rejects is skipped with a note, such as a tool call without a parser, or
// /generate on vLLM. The JSON is not checked if the model does not finish it, or also gets it wrong without a cut. An instance that rejects
// all requests, such as one for embeddings, is skipped and does not count as protected.
//
// Behind a router, the drill sends rounds of streams until three have met no new engine, and at most 16. If the router always returns a
// stream to its first engine, the drill passes only if it has met several engines, all with the same weights.
package drill
