package mutate

// when returns a mutation that joins a condition in a file with an operator, such as "||" or "&& !", to the
// mutation's own switch.
func when(name, property, file, condition, operator string) Mutation {
	return Mutation{Name: name, Property: property, File: file,
		Old: condition, New: condition + " " + operator + `broken.Is("` + name + `")`}
}

// Slips lists mutations of the rules by which a rank that errs costs only itself. serry sim finds them.
var Slips = []Mutation{
	when("places are not compared", "P12", "ep/layer.go", "if !p.summary.Disputed", "||"),
	when("positions never count", "P12", "ep/layer.go", "Trusts: at.trust.Holds()", "&& !"),
	when("a minority is never evicted", "P12", "ep/layer.go", "if v.Wrong.Empty()", "||"),
	when("a vote evicts a last holder", "P12", "ep/layer.go", "if !v.Probation", "&& !"),
	when("a step without a majority goes on", "P12", "ep/layer.go", "odd != 0", "&& !"),
	when("half of the ranks are a majority", "P12", "internal/base/lockstep/lockstep.go",
		"> len(voters)", "|| 2*votes[c.Place(trusted)] == len(voters) &&"),
	when("a disputed dispatch has no completion hop", "P12", "collectives/claim.go", "o.holds || disputed", "&& !"),
	when("a deadlock with a step fails the groups", "P12", "fault/majority.go", "!none(a.Caller.Step)", "&& !"),
	when("a cancellation fails a subgroup at once", "P13", "pg/interrupt.go", "&& isCancellation(err)", "&& !"),
	when("a cancellation fails a buffer at once", "P13", "ep/groups.go", "if interrupted", "&& !"),
	when("a panic fails the step", "P13", "ep/interrupt.go", "bug.Panicking()", "&& !"),
	{
		Name: "a slow operation asks at a fixed pace", Property: "P15", File: "collectives/ask.go",
		Old: "	if o.askAt == 0 {\n",
		New: `	if broken.Is("a slow operation asks at a fixed pace") {
		patience, o.askedAll = 50*time.Millisecond, 0
	}
	if o.askAt == 0 {
`,
	},
	{
		Name: "a mismatch evicts the rank that finds it", Property: "P14", File: "fault/judge.go",
		Old: "	if !j.groups.hasFailed(group) {\n",
		New: `	if group == worldGroup && broken.Is("a mismatch evicts the rank that finds it") {
		j.onAbort(Abort{group, reason})
	} else if !j.groups.hasFailed(group) {
`,
	},
}
