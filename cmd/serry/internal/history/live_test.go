package history

import "github.com/serry-project/serry/internal/base/slots"

// resumed is a world that goes on so long after a loss.
func resumed(after int64) *story {
	s := founded(4)
	s.kill(3)
	s.view(2, three, slots.Of(3), 0, 1, 2)
	s.now += after
	s.op(1, ok(1, 2, three), 0, 1, 2)
	return s
}

// alone is a world with a rank that has no quorum in its reach, for a while or for good, and ends so long after that began.
func alone(after, healed int64) *story {
	s := founded(4)
	s.fault(3, Cut, true)
	s.fault(3, Minority, false)
	s.fault(3, Alone, false)
	if healed != 0 {
		s.Faults[2].Until = s.Faults[2].Time + healed
	}
	s.now += after
	s.put(3, Event{Kind: Ended, Outcome: NoQuorum})
	s.view(2, three, slots.Of(3), 0, 1, 2)
	s.op(1, ok(1, 2, three), 0, 1, 2)
	return s
}

// evicted is a world with a rank that is excluded, is stopped for so long, and ends so long after it was excluded.
func evicted(after, stopped int64) *story {
	s := founded(4)
	s.fault(3, Stop, true)
	s.view(2, three, slots.Of(3), 0, 1, 2)
	s.op(1, ok(1, 2, three), 0, 1, 2)
	s.Faults[0].Until = s.now + stopped
	s.op(2, ok(2, 2, three), 0, 1, 2)
	s.now += after
	s.put(3, Event{Kind: Ended, Outcome: Evicted})
	s.op(3, ok(3, 2, three), 0, 1, 2)
	return s
}

// timely are more cases: of who goes on, or ends, soon enough or too late.
var timely = []tale{
	{"P4: it is told too late", "P4: were promised", func() *story { return evicted(720*ms, 0) }},
	{"P4: it is told in time", "", func() *story { return evicted(680*ms, 0) }},
	{"P4: it was stopped", "", func() *story { return evicted(900*ms, 800*ms) }},

	{"P7: without a quorum it goes on", "P7: at most 700 were promised", func() *story { return alone(701*ms, 0) }},
	{"P7: without a quorum it ends in time", "", func() *story { return alone(680*ms, 0) }},
	{"P7: it has a quorum again before it must end", "", func() *story { return alone(800*ms, 680*ms) }},

	{"P10: they go on too late", "P10: at most 700 were promised", func() *story { return resumed(701 * ms) }},
	{"P10: they go on in time", "", func() *story { return resumed(680 * ms) }},
	{"P10: what was called before the fault is not enough", "P10: completed nothing", func() *story {
		s := founded(4)
		for p := range 3 {
			s.put(p, Event{Kind: Issue, Group: world, Op: AllReduce, Call: 1})
		}
		s.kill(3)
		s.view(2, three, slots.Of(3), 0, 1, 2)
		for p := range 3 {
			e := ok(1, 2, three)
			e.Kind, e.Group, e.Op, e.Call = Return, world, AllReduce, 1
			s.put(p, e)
		}
		return s
	}},
}
