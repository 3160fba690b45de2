package history

import "github.com/serry-project/serry/internal/base/slots"

// mistaken is a world that loses rank 3 so long after its mistake, for this reason.
func mistaken(after int64, why string) *story {
	s := founded(4)
	s.Probation = 100 * ms
	s.fault(3, Mistake, true)
	s.now += after
	s.Faults[0].Until = s.now
	s.view(2, three, slots.Of(3), 0, 1, 2)
	s.put(0, Event{Kind: Lost, Epoch: 2, Set: slots.Of(3), Why: why})
	s.put(3, Event{Kind: Ended, Outcome: Evicted})
	s.op(1, ok(1, 2, three), 0, 1, 2)
	return s
}

var probationCases = []tale{
	{"P11: the joiner alone is evicted", "", func() *story { return mistaken(90*ms, "rank 3 has just joined") }},
	{"P11: it is found too late", "P11: were promised", func() *story { return mistaken(900*ms, "") }},
	{"P11: a deadlock fails a group", "P11: pays", func() *story { return mistaken(ms, "group 5 failed: deadlock: ") }},
	{"P11: a mismatch aborts a rank", "P11: pays", func() *story { return mistaken(ms, "rank 0 aborted: mismatch: ") }},
}
