// Package liveness is the fleet's state machine. It decides what state each instance is in, and which instances fail together.
// Requests do not guess that from their own errors: package failover acts on the verdicts made here.
//
// The package is pure. Its driver reads the clock, sends the health checks and probes, and holds one lock around all calls.
//
// # Terms
//
//   - An instance is an engine's server. A run is the time from when it first works until it hangs, dies or restarts.
//   - A check is a request for /health. A miss is a check that is late or fails.
//   - A report is what the plugin adds to the answer of a check: whether the engine is paused or draining, and when it last made a step.
//   - A probe is a request for one token.
//   - A group is a set of instances that may fail together, such as the ranks of one expert-parallel deployment.
//   - An incident is an attempt's failure on an instance. Its verdict says whether the instance has survived it.
//   - An outage is the time from a failure in a group until the group has shown that it works again.
//
// # States
//
//	state      entered when                                       new requests       running requests
//	Working    a check passes                                     yes                stay
//	Busy       three checks in a row are late                     if it makes steps  stay
//	Paused     the plugin or vLLM's fault tolerance says so       wait               stay, and do not stall
//	Draining   the plugin says so, or checks fail while           no                 stay
//	           requests are running
//	Hung       it has had requests and no step for Limits.Stall   no                 leave
//	Dead       see below                                          no                 leave
//
// An instance begins as Dead. A passed check ends every state but Hung, which needs a passed probe too.
//
// # Why a miss is no death
//
// A loaded server answers late. A server that has got SIGTERM fails its checks or closes its port, and finishes its requests. A
// process that is killed needs no verdict to free its requests, because the kernel closes their connections. So misses stop new
// requests, but an instance is Dead only if one of these holds too:
//
//  1. Its checks fail, and it has no request to lose.
//  2. It is vLLM, whose /health fails only if the engine is dead, and no token has come since the first miss.
//  3. No token has come for Limits.Check, although it has running streams or cannot be reached. This rule does not apply if
//     its checks are only late: one request can block a server's event loop, and SGLang's /health may wait for a long prefill.
//  4. It has shown no life for Limits.Stall. Tokens, finished answers and passed checks, however late, all show life.
//
// Rules 2 and 3 do not apply to an instance that has said that it is paused or draining. Rule 4 then applies only if its checks
// get no reply at all.
//
// # Hangs without the plugin
//
// vLLM gets a probe when a stream has stalled, or when it has requests and the token counts in its /metrics stand still. It is Hung if the
// probe takes longer than Limits.Check, and no request has got a token for Limits.Stall. So a long queue alone takes no instance out.
//
// # Verdicts
//
// An error does not show whose fault it is: a failed grammar and a dying engine both give status 500. An [Incident] therefore stays
// Pending until the instance has made a step after it, or has died, hung or faulted. Rule 4 and the [Detector] limit that time.
//
// The ranks of a group die one after another, so one request can meet several of those deaths. Their incidents share an [Outage].
// It ends when a member restarts, recovers from a fault, or generates a token well after the failure. The next death in a
// fault-tolerant group is therefore a new outage, unless that rank has not worked since the previous one.
package liveness
