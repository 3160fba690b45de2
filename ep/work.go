package ep

// The experts' time is from the return of the program's last StartDispatch, Recv, StartCombine or Result, of
// any step, to the call of StartCombine. Work that is overlapped with a half ends with one of those calls, so
// it does not count. Steps on a GPU are not measured, because their experts run after the call.

// startWork records that the program has got the step's rows.
func (s *stepState) startWork() {
	if s.b.work != nil && !s.working && !s.b.cfg.GPU {
		s.working = true
		s.b.work.Hold(1)
	}
}

// endWork undoes startWork, if it was called.
func (s *stepState) endWork() {
	if s.working {
		s.working = false
		s.b.work.Hold(-1)
	}
}

// countWork records that the program has computed the step's rows.
func (s *stepState) countWork() {
	if s.working && !s.poisoned() {
		s.b.work.Computed(len(s.in.entries), s.busiestExpert())
	}
	s.endWork()
}

// busiestExpert returns the expert with the most rows, or -1. A Quiet program has its own numbers for experts.
func (s *stepState) busiestExpert() int {
	expert, most := -1, 0
	if s.b.cfg.Quiet {
		return expert
	}
	for i, n := range s.in.counts {
		if int(n) > most {
			expert, most = s.b.residents[i], int(n)
		}
	}
	return expert
}

// resumeWork ends a call of a step.
func (c *bufferCore) resumeWork() {
	if c.work != nil {
		c.work.Resume()
	}
}
