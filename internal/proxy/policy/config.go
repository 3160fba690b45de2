// Package policy chooses a prefill and a decode instance for each request, and rejects requests that would miss their latency
// objective. It has no clock, lock or I/O: the proxy and the simulator pass it the time, in seconds.
//
// # Cost models
//
// Predictions start from published times, and each finished prefill and decode refits them by ridge regression. An
// instance uses the model of all instances until it has 16 observations of its own. Only a stream shows when a
// plain instance's prefill ends, so if no client streams, --ttft can reject too much or too little.
//
// A model's error is the moving average of |predicted − observed| / max(predicted, observed); 0.5 means wrong by a
// factor of 2. While the mean error of a phase's instances is above --max-model-error (0.5), that phase goes by
// least load and rejects nothing.
//
// # Load
//
// With each health check, the proxy reads the number of running and waiting requests from vLLM's /metrics or SGLang's /v1/loads. What
// exceeds its own requests is the load of other proxies and clients. Those requests are assumed to have the average size of its own.
//
// Among plain ranks in lockstep, a rank counts as having one request less for each expected answer's length of tokens that it has cached.
// For example, with answers of 200 tokens, a prefix of 1,000 tokens offsets five requests. The policy least-load ignores the caches.
//
// The budget for replication allows a burst of 5 s.
package policy

import (
	"fmt"
	"slices"
	"strings"
)

// Routing is a way to choose instances.
type Routing string

// The routing policies.
const (
	Conductor  Routing = "conductor"   // least predicted cost; fetches a prefix when that is faster than computing it
	Paper      Routing = "paper"       // Algorithm 1 of the Mooncake paper
	Local      Routing = "local"       // least predicted TTFT, without fetching
	LeastLoad  Routing = "least-load"  // fewest prompt tokens in the queue
	RoundRobin Routing = "round-robin" // in turn
	Random     Routing = "random"
)

// Routings lists all routings.
var Routings = []Routing{Conductor, Paper, Local, LeastLoad, RoundRobin, Random}

// Rejection selects when a request is checked against the decoder's load. All values but Never also check the predicted TTFT on arrival.
type Rejection string

// The rejection policies.
const (
	Predictive Rejection = "predictive" // on arrival, by the load that is predicted for after the prefill
	Early      Rejection = "early"      // on arrival, by the load at that time
	Late       Rejection = "late"       // after the prefill, which is then wasted
	Never      Rejection = "never"
)

// Rejections lists all rejections.
var Rejections = []Rejection{Predictive, Early, Late, Never}

// Parse returns the element of all with the given name. It ignores case, and accepts _ for -.
func Parse[T ~string](name string, all []T) (T, error) {
	if t := T(strings.ReplaceAll(strings.ToLower(strings.TrimSpace(name)), "_", "-")); slices.Contains(all, t) {
		return t, nil
	}
	names := make([]string, len(all))
	for i, t := range all {
		names[i] = string(t)
	}
	return "", fmt.Errorf("want one of %s", strings.Join(names, ", "))
}

// Config configures a Scheduler. Start from Defaults.
type Config struct {
	Routing   Routing
	Rejection Rejection
	TTFT, TBT float64 // objectives for the time to the first token and between tokens; 0 for none

	Block       int // tokens per prefix key
	CacheTokens int // the assumed cache capacity of an instance that sends no KV events

	Fetch       bool    // instances can load prefixes that others have computed
	StoreTokens int     // capacity of a store that keeps every computed prefix; 0 if instances fetch from each other
	Budget      float64 // tokens per second that may be fetched, and so replicated

	MaxError float64 // the model error above which routing falls back to least load
	Seed     uint64
}

// Defaults returns the default configuration, which has no objectives and does not fetch.
func Defaults() Config {
	return Config{Routing: Conductor, Rejection: Predictive, Block: 16, CacheTokens: 1_000_000, Budget: 200_000, MaxError: 0.5, Seed: 1}
}

const (
	// paperThreshold is Algorithm 1's kvcache_balancing_threshold, whose value was not published.
	paperThreshold = 1.5

	// budgetBurst is the number of seconds for which unused budget accumulates.
	budgetBurst = 5

	// A model's error is relative to the duration, or to these floors in seconds if the duration is shorter.
	prefillFloor, stepFloor = 0.25, 0.02

	// An instance uses its own cost model once it has minObservations observations, and until it has had none for modelLifetime seconds.
	minObservations, modelLifetime = 16, 60

	// initialOutput is the expected number of output tokens until some requests have finished.
	initialOutput = 256
)
