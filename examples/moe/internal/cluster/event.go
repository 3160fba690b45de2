package cluster

import (
	"time"

	"github.com/serry-project/serry/examples/moe/internal/engine"
)

// Event is something that happened in a cluster. The fields other than Kind and Time depend on the kind:
//
//	worker_started  Rank, PID
//	worker_ready    Rank, PID, Millis since its start: the worker has completed its first step
//	worker_exited   Rank, PID, Message
//	worker_log      Message: a line of a worker's stderr
//	ready           all workers serve for the first time
//	restart         Message: all workers are started anew, and open requests resume
//	paused          an expert has no live replica, and requests wait until a worker has loaded it
//	degraded        a worker is lost, and the loss of another might leave an expert without a replica
//	repaired        Millis since the degraded event: every expert has two replicas again
//	placement       Version: the experts have a new placement
//	assigned        Request, Rank, Rows: the request, which has Rows tokens so far, is assigned to the rank
//	takeover        Rank, Requests: that rank died, and its requests need a new owner
//	restored        Request, Rank, Restored, Recomputed: how many tokens of a lost KV cache came from the store, and how many did not
//	resumed         Request, Rank, Millis since the request's previous token: its first token after a takeover
//	step            Step, Epoch, Rows of all ranks, Reruns of layers, Millis, Tokens
//	error           Message: requests failed, or the cluster is about to end
type Event struct {
	Kind       string         `json:"event"`
	Time       time.Time      `json:"time"`
	Rank       *int           `json:"rank,omitempty"`
	PID        int            `json:"pid,omitempty"`
	Request    uint64         `json:"request,omitempty"` // numbered from 1 in order of arrival
	Requests   []uint64       `json:"requests,omitempty"`
	Step       uint64         `json:"step,omitempty"`
	Epoch      uint64         `json:"epoch,omitempty"`
	Version    uint64         `json:"version,omitempty"`
	Rows       int            `json:"rows,omitempty"`
	Reruns     int            `json:"reruns,omitempty"`
	Restored   *int           `json:"restored_tokens,omitempty"`
	Recomputed *int           `json:"recomputed_tokens,omitempty"`
	Millis     float64        `json:"duration_ms,omitempty"`
	Tokens     []engine.Token `json:"tokens,omitempty"`
	Message    string         `json:"message,omitempty"`
}
