// Package failover is a request's state machine. It decides whether the request waits, moves, starts again or ends, from the
// verdicts of package liveness, whose terms it uses.
//
// The package is pure. Its driver reads the clock, does the I/O, and holds the fleet's lock around all calls. ARCHITECTURE.md states
// the guarantees S0 to S5, and the simulation in this package's tests checks them.
//
// # Attempts
//
// An [Attempt] is one try on one instance, or on a prefiller and a decoder. The driver runs this loop:
//
//	     +---------------- Wait ----------------+
//	     v                                      |
//	   Next --- Try ---> route by Stance ---> Unplaced ---> NoInstance
//	   |  ^                   |
//	   |  +------ Fail <---- Send ----> the answer is complete
//	   v
//	Exhausted, Crashing, OwnError
//
// The [Stage] says what the next attempt is. Until the client has part of the answer, the request starts again: see
// retries.go. Afterwards the stream is continued. It tries each instance, and then all again in rounds, until it has had no new token for
// Limits.Stall. Neither limit is used up while an instance that could serve the request is paused.
//
// The pauses between the rounds grow from 50 ms to 2 s. The time of Limits.Stall also starts again when an instance has died under the
// stream, and after each of its first Limits.Retries other failures, except for status 429 or 503.
//
// An instance that has refused a stream is not asked again until it restarts, unless it only lacked room: see room.go.
//
// Only four things take a request from an instance that has not failed it: the end of the instance's run, [Attempt.Patience],
// [Attempt.Unreachable], and a move.
//
// # Waiting
//
// A request whose step is Wait sleeps among the [Waiters], until an instance changes, a verdict comes, or one of its own times
// has passed. If no instance of a role is ready, each one that returns wakes only its share of the requests. The others go on when
// more have returned, or [ReturnTime] after the first.
//
// An instance that declines a request counts as full for 3 s or until it finishes one, for all requests. A request may try every instance
// that does not. So a full fleet gets about one attempt for each instance in that time, and a few for each request.
//
// An attempt without heartbeats waits while its instance makes steps, gives tokens to other requests, or fills its KV cache. Two rules keep
// that from hiding a failure:
//
//   - Without the plugin, the stream goes elsewhere if a request that came at least Limits.Stall later gets tokens first.
//   - In a pair, the stream waits for its decoder only while that has a queue and generates tokens. Otherwise its KV blocks may be lost.
//
// # Blame
//
// The proxy cannot know why an instance has died, so every request that was on it is a suspect. Each outage that was not announced
// counts against the request once. Once a group has recovered or has generated tokens again, its next death is a new outage.
//
// A server may hide the death of an engine behind it. So these count even if the instance survives:
//
//   - A connection that closes before the attempt's first token, or within 10 s after it. For a request that is not streamed, the 10 s
//     begin when it is sent.
//   - A stall within those 10 s.
//   - On an instance that reports no steps: a continuation that stalls before its first token, and a move that was under way when the
//     old instance failed.
//
// A long run of tokens clears the count. After two deaths without one, the request [Request.Spares] the last instance.
// In the other direction, an error counts against an instance only once the request has [Request.Succeeded] elsewhere.
//
// A verdict takes time, and for a hang that is Limits.Stall. The request goes on meanwhile, unless the pending verdicts could bring
// it to MaxCrashes. So the limit holds, and the first failures cause no wait.
//
// The suspects of an outage are spread evenly over the instances. Of n neighbours of a guilty request, about n/k² are still beside it
// at its third crash in a fleet of k instances.
//
// # Routers
//
// A router is one instance that hides its engines, so no verdict says what has become of those. A refusal concerns only its attempt.
// Every attempt that breaks, stalls or reports an internal error counts as a crash. The router's own error is [Ambiguous]:
// the client gets it if it can still retry, and otherwise it limits the attempts without calling the request a crasher.
//
// A router may choose a lost host again, so the next eight attempts are given up if they do not begin within a few seconds. Without
// heartbeats, a stream waits longer than Limits.Stall only for its first token, and only while other requests of this proxy get tokens. A
// stream that is cut after 2.5 s of silence is then treated like a 504.
//
// # Moves
//
// A stream leaves a drained instance in two attempts on the same target:
//
//	BeginMove ---> WarmUp ---> Warmed ---> Switch ---> Moved
//	                 |                       |
//	                 +-------> Stay <--------+
//
// During the warm-up, the client gets the old instance's tokens. The target takes the stream through its queue and fills its cache.
// Its output is discarded, because it may sample other tokens. During the switch, the old stream is not read, and the target gets the
// whole record. Nothing of the switch reaches the client before it has succeeded, and nothing of the old stream does afterwards.
//
// The warm-up has just freed a place in the target's batch, so the switch normally begins at once. If it has not within [SwitchTime],
// the stream stays. A long replay or a missing prefix cache needs more time, which the switch gets if it is known not to be queued.
// It may then take twice as long as the warm-up. If a warm-up fails or stalls, the stream tries the other targets, and then all again
// within 2 s.
package failover
