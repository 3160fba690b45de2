// Package proxy is an OpenAI-compatible HTTP server that routes requests over prefill and decode engines, or over plain ones,
// and continues their streams when an engine fails or is drained.
//
// This package does the I/O, and pure packages decide: policy where a request goes, liveness what state an instance is in, failover
// what a request does after a failure, resume what the next instance and the client are sent, and recovery how a vLLM group goes on.
//
// # Pairs
//
// With the protocol mooncake, vLLM's prefiller needs exactly one KV transfer for each prefill. If the decoder never asks for it, the
// prefiller holds the blocks for 8 minutes. If it asks twice, one of the prefiller's few sender tasks is blocked for as long. So when a
// client disconnects, the proxy lets the prefill finish, and then asks the decoder for a single token. A stream that has already reached
// the decoder is closed after its first token.
//
// If vLLM's prefiller exits after its answer, the decoder may not have the KV blocks yet. So a stream or recorded answer without a first
// token starts again elsewhere. Any other request stays. If the prefiller passed no health check after its answer, that request starts
// again unless it finishes within --stall-timeout.
//
// # Event streams
//
// The proxy turns a CR that ends a line into LF, joins the data lines of one event into one line, and removes a byte order mark. Lines such
// as "id:" and "retry:" stay with their event.
//
// # Routers
//
// The proxy tries a refused connection to a router up to 20 times, because a Kubernetes Service may choose a dead pod.
//
// It learns from the answers on each route whether the engines can record an answer that is not streamed. So it sends the first requests of
// a route unchanged, and also those that follow an answer of a plugin that is too old for that. If the router gives a request for recording
// to such a plugin, the plugin refuses it before generating. The proxy then sends it again unchanged.
package proxy
