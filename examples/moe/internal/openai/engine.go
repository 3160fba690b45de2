// Package openai serves an inference engine over OpenAI's HTTP API: /v1/chat/completions and /v1/completions with and
// without streaming, /v1/models, /health and /metrics.
//
// The package owns everything that is text: the chat template, tokenization, stop strings and error bodies. The Engine
// sees token ids only.
package openai

import (
	"context"
	"errors"
)

// Engine generates tokens. Its methods are called from many goroutines.
type Engine interface {
	// Submit queues a request and returns without waiting for it to start. Canceling ctx cancels the request and frees its KV cache. The
	// handler always cancels ctx, even after the request has finished. An error that wraps ErrQueueFull, ErrTooLarge or ErrUnavailable
	// selects the HTTP status, and its text is shown to the client.
	Submit(ctx context.Context, req Request) (Stream, error)

	// Health returns nil if requests can be served, and the reason otherwise.
	Health() error

	// Stats returns the current figures for /health and /metrics. It must not wait for a step of the model.
	Stats() Stats
}

// Errors of Submit and Stream.Next that have an HTTP status of their own. Any other error is a 500.
var (
	ErrQueueFull   = errors.New("the request queue is full")                   // 429
	ErrTooLarge    = errors.New("the request does not fit in the KV cache")    // 400
	ErrUnavailable = errors.New("the engine cannot serve requests at present") // 503
)

// Request is one sequence to generate. The handler has validated it: Prompt is not empty, all ids are in the
// vocabulary, MaxTokens is at least 1, and len(Prompt)+MaxTokens is at most Model.Context.
type Request struct {
	Prompt      []int32
	MaxTokens   int
	Temperature float64 // 0 is greedy decoding
	TopP        float64 // in (0, 1]; 1 keeps all tokens
	TopK        int     // 0 keeps all tokens
	Seed        uint64  // drawn at random if the client gave none; equal requests with equal seeds give equal tokens
	StopTokens  []int32 // a sampled token in this list is delivered, with FinishStop
}

// Stream delivers the tokens of one request, each exactly once and in order. The engine buffers them: it never waits for
// a slow reader.
type Stream interface {
	// Next waits for the next token. It returns an error when the request fails or the context of Submit ends. It is
	// not called again after an error or after a token with a finish reason.
	Next() (Token, error)
}

// Token is one generated token.
type Token struct {
	ID     int32
	Finish FinishReason // set on the last token only

	// Rank and LogitsHash are reported to clients that set "trace", such as the failover benchmark.
	Rank       int    // the worker that sampled the token
	LogitsHash uint64 // a hash of the bits of the logits that it was sampled from
}

// FinishReason is OpenAI's finish_reason.
type FinishReason string

// The reasons for which a sequence ends.
const (
	FinishStop   FinishReason = "stop"   // a stop token or a stop string
	FinishLength FinishReason = "length" // MaxTokens was reached
)

// Stats is a snapshot of an engine. The handler counts requests, tokens and latencies itself.
type Stats struct {
	Running      int   // requests in the batch
	Waiting      int   // requests in the queue
	KVBytes      int64 // KV cache memory reserved by running requests
	KVLimitBytes int64
	Steps        uint64 // forward passes since the start
	Failures     uint64 // workers lost since the start
	Takeovers    uint64 // requests that moved to another worker after a failure
	Epoch        uint64 // the epoch of the workers' latest step
	Workers      []Worker
	Placement    Placement

	KVStoreBytes int64 // the size of the store with copies of the KV caches
	// RestoredTokens counts the tokens of lost KV caches that were restored from the store, and RecomputedTokens counts the rest.
	RestoredTokens, RecomputedTokens uint64
}

// Placement is the state of the experts' replicas.
type Placement struct {
	Version         uint64 `json:"version"`
	SurvivesFailure bool   `json:"survives_failure"` // every expert would have a replica after the loss of any one more worker
	Missing         int    `json:"missing_experts"`  // the experts without a live replica, summed over all layers
	Busy            bool   `json:"busy"`             // the workers are planning a new placement, or copying experts for it
	FetchedBytes    int64  `json:"fetched_bytes"`    // while Busy: how much of PlannedBytes has been copied
	PlannedBytes    int64  `json:"planned_bytes"`
}

// Worker is the state of one rank.
type Worker struct {
	Rank     int  `json:"rank"`
	PID      int  `json:"pid"`      // 0 if the rank has no process
	Ready    bool `json:"ready"`    // it is a member of the group and takes part in steps
	Requests int  `json:"requests"` // running requests that it owns

	Epoch        uint64 `json:"joined_epoch,omitempty"`
	Experts      int    `json:"experts,omitempty"`       // the experts that it holds, summed over all layers
	StorageReads int    `json:"storage_reads,omitempty"` // experts that its process has read from the model's files
}

// Model describes the served model.
type Model struct {
	Name    string // the id in /v1/models and in the "model" field of requests
	Context int    // the limit on prompt plus completion tokens; a request without max_tokens may fill it
	Vocab   int    // token ids are below this

	// DefaultMaxTokens, if not 0, caps the completion of a chat request that has no max_tokens. An engine that reserves
	// KV memory for MaxTokens up front needs it.
	DefaultMaxTokens int
}
