package mutate

// Paxos lists mutations that break the rules of proxy votes, closed groups and the witness. TestPaxos checks that the simulator in the
// tests of package fault detects them. That simulator reaches their rare races much sooner than `serry sim` does.
var Paxos = []Mutation{
	{
		Name: "a proxy promises without reading the board", Property: "P3", File: "fault/acceptor.go",
		Old: "\t\tif r.Epoch > a.view.Epoch {\n\t\t\tif v :=",
		New: `		if broken.Is("a proxy promises without reading the board") {
			break
		}
		if r.Epoch > a.view.Epoch {
			if v :=`,
	},
	{
		Name: "a proxy accepts without reading the board", Property: "P3", File: "fault/acceptor.go",
		Old: "\t\tovertaken := ",
		New: `		if broken.Is("a proxy accepts without reading the board") {
			break
		}
		overtaken := `,
	},
	{
		Name: "a higher ballot reopens closed groups", Property: "P1", File: "fault/acceptor.go",
		Old: "\ta.promised, a.admits = x.Ballot,",
		New: `	if broken.Is("a higher ballot reopens closed groups") && len(a.closed) > 0 {
		a.emit(Reopen{a.promised, a.closed})
		a.closed = nil
	}
	a.promised, a.admits = x.Ballot,`,
	},
	{
		Name: "the driver does not close groups", Property: "P1", File: "fault/simdata_test.go",
		Old: "x.closed, x.ballot = true, e.Ballot",
		New: `x.closed, x.ballot = !broken.Is("the driver does not close groups"), e.Ballot`,
	},
	{
		Name: "a value that the witness has accepted is ignored", Property: "P7", File: "fault/proposer.go",
		Old: "\tcase r.Accepted != (Ballot{}) && (a == nil",
		New: `	case !broken.Is("a value that the witness has accepted is ignored") && r.Accepted != (Ballot{}) && (a == nil`,
	},
	{
		Name: "a lower ballot overwrites the witness's promise", Property: "P7", File: "fault/proposer.go",
		Old: "\tcase a.ballot().Less(r.Promised):",
		New: `	case a.ballot().Less(r.Promised) && !broken.Is("a lower ballot overwrites the witness's promise"):`,
	},
	{
		Name: "an earlier epoch overwrites the witness's vote", Property: "P7", File: "fault/witness.go",
		Old: "\tif next.Epoch > w.view.Epoch {",
		New: `	if next.Epoch > w.view.Epoch && !broken.Is("an earlier epoch overwrites the witness's vote") {`,
	},
	{
		Name: "an earlier epoch overwrites the witness's vote", Property: "P7", File: "fault/witness.go",
		Old: "\tif r.Epoch > w.view.Epoch {",
		New: `	if r.Epoch > w.view.Epoch && !broken.Is("an earlier epoch overwrites the witness's vote") {`,
	},
	{
		Name: "an earlier epoch overwrites the witness's vote", Property: "P7", File: "fault/witness.go",
		Old: "\tif r.Epoch < w.view.Epoch {",
		New: `	if r.Epoch < w.view.Epoch || r.Epoch > w.view.Epoch && broken.Is("an earlier epoch overwrites the witness's vote") {`,
	},
	{
		Name: "the half with the lowest rank ignores the witness", Property: "P7", File: "fault/quorum_rule.go",
		Old: "return majority(e.view, votes) ||",
		New: `return broken.Is("the half with the lowest rank ignores the witness") && quorum(e.view, votes) || majority(e.view, votes) ||`,
	},
	{
		Name: "a half decides without the witness", Property: "P7", File: "fault/quorum_rule.go",
		Old: "witnessVoted && exactlyHalf(e.view, votes)",
		New: `(witnessVoted || broken.Is("a half decides without the witness")) && exactlyHalf(e.view, votes)`,
	},
	{
		Name: "the witness's promise counts as its acceptance", Property: "P7", File: "fault/proposer.go",
		Old: "p.now, Set{}, false",
		New: `p.now, Set{}, a.witnessVoted && broken.Is("the witness's promise counts as its acceptance")`,
	},
	{
		Name: "the witness stores without comparing", Property: "P7", File: "fault/simhalf_test.go",
		Old: "case bytes.Equal(s.held, e.Old):",
		New: `case bytes.Equal(s.held, e.Old) || broken.Is("the witness stores without comparing"):`,
	},
}
