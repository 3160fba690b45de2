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
		Name: "a request stalls in a pause", Property: "S1", File: "internal/proxy/failover/patience.go", Test: streams,
		Old: "excused := liveness.Latest(a.engineWorked(since), a.Decoder.LastPause(now))",
		New: `excused := a.engineWorked(since); if !broken.Is("a request stalls in a pause") { excused = liveness.Latest(excused, a.Decoder.LastPause(now)) }`,
	},
	{
		Name: "a hang is no crash", Property: "S2", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "f.Cause >= Other && !in.Stopping()",
		New: `f.Cause >= Other && !in.Stopping() && !(f.Cause == Stalled && broken.Is("a hang is no crash"))`,
	},
	{
		Name: "a request does not wait for verdicts", Property: "S2", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "case r.atLimit(true),",
		New: `case r.atLimit(!broken.Is("a request does not wait for verdicts")),`,
	},
	{
		Name: "a crashing request may be sent again", Property: "S2", File: "internal/proxy/failover/quarantine.go", Test: streams,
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
		Name: "a queued request loses its place", Property: "S0", File: "internal/proxy/failover/patience.go", Test: streams,
		Old: "return liveness.Latest(tokens(a.Decoder), a.Decoder.ReportedStep())",
		New: `if broken.Is("a queued request loses its place") { return time.Time{} }; return liveness.Latest(tokens(a.Decoder), a.Decoder.ReportedStep())`,
	},
	{
		Name: "heartbeats excuse nothing", Property: "S0", File: "internal/proxy/failover/patience.go", Test: streams,
		Old: "if a.told {",
		New: `if a.told && !broken.Is("heartbeats excuse nothing") {`,
	},
	{
		Name: "a lost host keeps its streams", Property: "S1", File: "internal/proxy/failover/patience.go", Test: streams,
		Old: "silent := a.beats && !listening",
		New: `silent := a.beats && !broken.Is("a lost host keeps its streams") && !listening`,
	},
	{
		Name: "a router sends a stream to its lost host again", Property: "S3", File: "internal/proxy/failover/patience.go", Test: streams,
		Old: "h.hurries > 0",
		New: `h.hurries > 0 && !broken.Is("a router sends a stream to its lost host again")`,
	},
	{
		Name: "an instance that looks hung gets new requests", Property: "S1", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "case in.LooksHung(), in.Unready:",
		New: `case in.LooksHung() && !broken.Is("an instance that looks hung gets new requests"), in.Unready:`,
	},
	{
		Name: "a crashing request gets the last instance", Property: "S2", File: "internal/proxy/failover/blame.go", Test: streams,
		Old: "return endangered &&",
		New: `return endangered && !broken.Is("a crashing request gets the last instance") &&`,
	},
	{
		Name: "an ambiguous error is retried", Property: "S2", File: "internal/proxy/failover/retries.go", Test: streams,
		Old: "case f.Cause == Ambiguous &&",
		New: `case f.Cause == Ambiguous && !broken.Is("an ambiguous error is retried") &&`,
	},
	{
		Name: "a dead instance uses up retries", Property: "S3", File: "internal/proxy/failover/retries.go", Test: streams,
		Old: "i.Verdict == liveness.Survived ||",
		New: `i.Verdict == liveness.Survived || broken.Is("a dead instance uses up retries") ||`,
	},
	{
		Name: "a router hides crashes", Property: "S2", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "return f.Cause >= Errored &&",
		New: `return f.Cause >= Errored && !broken.Is("a router hides crashes") &&`,
	},
	{
		Name: "one refusal excludes a router", Property: "S3", File: "internal/proxy/failover/request.go", Test: streams,
		Old: "return !in.Router && slices",
		New: `return (!in.Router || broken.Is("one refusal excludes a router")) && slices`,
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
