package mutate

const streams = "internal/proxy/failover TestSimulation"

// Proxy lists mutations of the proxy's two state machines. Their simulation must notice each one.
var Proxy = []Mutation{
	{
		Name: "late checks end an instance that sends tokens", Property: "S1", File: "internal/proxy/liveness/instance.go", Test: streams,
		Old: "in.misses >= maxMisses && in.lifeless(c)",
		New: `in.misses >= maxMisses && (in.lifeless(c) || broken.Is("late checks end an instance that sends tokens"))`,
	},
	{
		Name: "a request stalls in a pause", Property: "S1", File: "internal/proxy/failover/attempt.go", Test: streams,
		Old: "since = liveness.Latest(since, a.Decoder.LastPause(now))",
		New: `if !broken.Is("a request stalls in a pause") { since = liveness.Latest(since, a.Decoder.LastPause(now)) }`,
	},
	{
		Name: "a hang is no crash", Property: "S2", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "f.Cause >= Other && !in.Stopping()",
		New: `f.Cause >= Other && !in.Stopping() && !(f.Cause == Stalled && broken.Is("a hang is no crash"))`,
	},
	{
		Name: "a request does not wait for verdicts", Property: "S2", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "case r.reaches(r.crashes(true)),",
		New: `case r.reaches(r.crashes(!broken.Is("a request does not wait for verdicts"))),`,
	},
	{
		Name: "a crashing request may be sent again", Property: "S2", File: "internal/proxy/failover/blame.go", Test: streams,
		Old: "now.Before(q.until[d])",
		New: `now.Before(q.until[d]) && !broken.Is("a crashing request may be sent again")`,
	},
	{
		Name: "an own error is replayed", Property: "S2", File: "internal/proxy/failover/blame.go", Test: streams,
		Old: "atLastToken >= 2",
		New: `atLastToken >= 2 && !broken.Is("an own error is replayed")`,
	},
	{
		Name: "each death of a group is a crash", Property: "S3", File: "internal/proxy/failover/blame.go", Test: streams,
		Old: "!known || again",
		New: `!known || again || broken.Is("each death of a group is a crash")`,
	},
	{
		Name: "a queued continuation loses its place", Property: "S3", File: "internal/proxy/failover/attempt.go", Test: streams,
		Old: "a.Purpose == Continue && a.phase < streaming",
		New: `a.Purpose == Continue && a.phase < streaming && !broken.Is("a queued continuation loses its place")`,
	},
	{
		Name: "a router hides crashes", Property: "S2", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "return f.Cause >= Errored &&",
		New: `return f.Cause >= Errored && !broken.Is("a router hides crashes") &&`,
	},
	{
		Name: "one refusal excludes a router", Property: "S3", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "&& !in.Router",
		New: `&& (!in.Router || broken.Is("one refusal excludes a router"))`,
	},
	{
		Name: "a switch waits in a queue", Property: "S4", File: "internal/proxy/failover/move.go", Test: streams,
		Old: "return mayBeQueued ||",
		New: `return mayBeQueued && !broken.Is("a switch waits in a queue") ||`,
	},
	{
		Name: "a slow switch gets no more time", Property: "S4", File: "internal/proxy/failover/move.go", Test: streams,
		Old: "pause >= 2*m.warmUp",
		New: `pause >= 2*m.warmUp || broken.Is("a slow switch gets no more time")`,
	},
	{
		Name: "all streams move at once", Property: "S4", File: "internal/proxy/failover/move.go", Test: streams,
		Old: "if crowded ||",
		New: `if crowded && !broken.Is("all streams move at once") ||`,
	},
	{
		Name: "a request waits for an instance forever", Property: "S5", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "!now.Before(r.deadline)",
		New: `!now.Before(r.deadline) && !broken.Is("a request waits for an instance forever")`,
	},
}
