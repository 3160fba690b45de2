package ep

import (
	"context"
	"fmt"
	"slices"
)

// stepList holds the steps of a Buffer and of those derived from it, and ends them in the order of their start.
type stepList struct {
	all     []*stepState
	live    []*stepState // the steps between StartDispatch and Release, oldest first
	started uint32       // the number of steps started
}

func (q *stepList) init(b *Buffer, n int) {
	q.all, q.live = make([]*stepState, n), make([]*stepState, 0, n)
	for i := range q.all {
		q.all[i] = new(stepState)
		q.all[i].bind(b)
	}
}

// free returns a stepState that is not in use, or nil.
func (q *stepList) free() *stepState {
	for _, s := range q.all {
		if s.state == stateFree {
			return s
		}
	}
	return nil
}

func (q *stepList) release(s *stepState) {
	if i := slices.Index(q.live, s); i >= 0 {
		q.live = slices.Delete(q.live, i, i+1)
	}
	s.reset()
}

func (q *stepList) releaseAll() {
	for len(q.live) > 0 {
		q.release(q.live[0])
	}
}

// makeRoom advances the abandoned steps. It waits for them only if no step is free.
func (q *stepList) makeRoom(ctx context.Context) error { return q.driveAbandoned(ctx, q.free() == nil) }

// undecided counts the steps without an outcome.
func (q *stepList) undecided() (n int) {
	for _, s := range q.live {
		if s.undecided() {
			n++
		}
	}
	return n
}

// driveAbandoned advances the steps whose handles were released before their combine. The peers still wait for that combine, so this rank
// sends a poisoned one. If wait is set, it also waits for the outcome of each such step, provided that all older steps have theirs.
func (q *stepList) driveAbandoned(ctx context.Context, wait bool) error {
	older := true // all older steps have an outcome
	for i := 0; i < len(q.live); {
		s := q.live[i]
		if !s.abandoned {
			older = older && !s.undecided()
			i++
			continue
		}
		err := s.combineWithoutResults(ctx)
		if err == nil && older && wait {
			err = s.collect(ctx)
		}
		switch {
		case !s.undecided():
			q.freeAbandoned(s)
		case err != nil:
			return err
		default:
			older = false
			i++
		}
	}
	return nil
}

// freeAbandoned frees an abandoned step whose outcome is known.
func (q *stepList) freeAbandoned(s *stepState) {
	s.b.backend.forget(s)
	q.release(s)
}

// collect waits, oldest first, for the outcomes of all steps up to and including s. It fails with ErrOutOfStep if an earlier step
// has not started its combine.
func (q *stepList) collect(ctx context.Context, s *stepState) error {
	for i := 0; i < len(q.live) && q.live[i] != s; {
		l := q.live[i]
		if l.undecided() {
			if l.abandoned {
				if err := l.combineWithoutResults(ctx); err != nil && l.undecided() {
					return err
				}
			}
			if l.undecided() && l.state != stateCombining {
				return fmt.Errorf("%w: an earlier step has not been combined", ErrOutOfStep)
			}
			if err := l.collect(ctx); err != nil && l.undecided() {
				return err
			}
			if s.err != nil { // a loss in an earlier step ends the later ones too
				err := s.err
				if l.abandoned {
					q.release(l)
				}
				return err
			}
		}
		if l.abandoned {
			q.freeAbandoned(l)
		} else {
			i++
		}
	}
	return s.collect(ctx)
}
