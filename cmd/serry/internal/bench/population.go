package bench

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// population is a world of ranks that run the program steps, and that the benchmark kills and replaces.
type population struct {
	*crew
	res    *Result
	args   rankArgs
	live   map[int]*member // by rank
	trials int             // counts the failures, to number the files that saveDiagnostics writes
}

// member is a rank's process, and what it has reported so far.
type member struct {
	*proc
	epochs          []epochLine
	lost            []lostLine
	entered         string
	armed, missed   bool
	gone, mayBeGone bool
	dies            string   // where it was told to die, for messages
	heard           []string // all lines that it has printed
}

// epochLine is a rank's report of its first step in an epoch. All ranks must report the same, except for the time at.
type epochLine struct {
	epoch, seq uint64
	step       int
	at         int64
	set        string
}

// lostLine is a rank's report of a new view that has lost some ranks.
type lostLine struct {
	epoch     uint64
	at        int64
	who, text string
}

func (e epochLine) String() string {
	return fmt.Sprintf("epoch %d with ranks %s at step %d, operation %d", e.epoch, e.set, e.step, e.seq)
}

// errBroken means that the world cannot be used any more. A violation in the result says why.
var errBroken = errors.New("bench: the world has failed")

const (
	hangTimeout = 5 * time.Second  // a survivor that has not resumed after this time counts as hung
	waitTimeout = 60 * time.Second // the timeout of the waits that are not measured
)

func (p *population) everybody() string { return p.ranks(nil) }

// ranks returns a comma-separated list of the live ranks, except but.
func (p *population) ranks(but *member) string {
	var rs []int
	for _, r := range slices.Sorted(maps.Keys(p.live)) {
		if p.live[r] != but {
			rs = append(rs, r)
		}
	}
	return list(rs)
}

// startWorld starts a new world, and waits until all its ranks have completed a step.
func (p *population) startWorld() error {
	p.live = map[int]*member{}
	for r := range p.args.Size {
		a := p.args
		a.Rank, a.Grave = r, p.deathTimeFile(r)
		q, err := p.start(a)
		if err != nil {
			return err
		}
		p.live[r] = &member{proc: q}
	}
	set := p.everybody()
	err := p.until(waitTimeout, "the initial ranks to complete a step", func() bool { return p.all(nil, func(m *member) bool { return m.in(set) }) })
	if errors.Is(err, errBroken) {
		return fmt.Errorf("%w: %s", err, p.res.Violations[len(p.res.Violations)-1])
	}
	return err
}

// deathTimeFile returns the path of the file in which a rank records its time of death.
func (p *population) deathTimeFile(rank int) string {
	return filepath.Join(p.dir, fmt.Sprintf("grave.%d", rank))
}

// in reports whether the latest epoch that the rank has reported has the given set of ranks.
func (m *member) in(set string) bool {
	return len(m.epochs) > 0 && m.epochs[len(m.epochs)-1].set == set
}

func (p *population) all(but *member, f func(m *member) bool) bool {
	for _, m := range p.live {
		if m != but && !f(m) {
			return false
		}
	}
	return true
}

// until processes the ranks' output until cond is true. It returns errTimeout after d, and errBroken if a rank exits unexpectedly.
func (p *population) until(d time.Duration, what string, cond func() bool) error {
	for end := time.Now().Add(d); !cond(); {
		e, err := p.next(time.Until(end))
		if errors.Is(err, errTimeout) {
			return fmt.Errorf("%w: waited %v for %s", errTimeout, d, what)
		}
		if err != nil {
			return err
		}
		m := p.live[e.p.rank]
		if m == nil || m.proc != e.p {
			continue
		}
		if e.end {
			m.gone = true
			if !m.mayBeGone {
				p.res.violate("%s, while waiting for %s", e.p.ended(), what)
				p.saveDiagnostics()
				return errBroken
			}
			continue
		}
		if err := m.hear(e.text, p.res); err != nil {
			return err
		}
	}
	return nil
}

func (m *member) hear(text string, res *Result) error {
	m.heard = append(m.heard, text)
	word, rest, _ := strings.Cut(text, " ")
	switch word {
	case "epoch":
		var e epochLine
		if _, err := fmt.Sscan(rest, &e.epoch, &e.seq, &e.step, &e.at, &e.set); err != nil {
			return fmt.Errorf("bench: unexpected output from rank %d: %q: %w", m.rank, text, err)
		}
		m.epochs = append(m.epochs, e)
	case "lost":
		l := lostLine{text: text}
		if _, err := fmt.Sscan(rest, &l.epoch, &l.at, &l.who); err != nil {
			return fmt.Errorf("bench: unexpected output from rank %d: %q: %w", m.rank, text, err)
		}
		m.lost = append(m.lost, l)
	case "entered":
		m.entered = rest
	case "armed":
		m.armed = true
	case "missed":
		m.missed = true
	case "violation":
		res.violate("rank %d: %s", m.rank, rest)
	}
	return nil
}

// expectDeath prepares for a kill: it clears what the ranks have reported so far, and marks the victim as expected to exit.
func (p *population) expectDeath(victim *member, where string) {
	for _, m := range p.live {
		m.epochs, m.lost, m.entered, m.armed, m.missed = nil, nil, "", false, false
	}
	victim.mayBeGone, victim.dies = true, where
}

// awaitSurvivors waits until all survivors have completed a step without the victim, and checks that their reports agree. It returns when the last
// of them installed the new view, and when the last completed that step, both on the clock of harness.Mono.
func (p *population) awaitSurvivors(victim *member) (view, last int64, err error) {
	err = p.until(hangTimeout, "the survivors to resume", func() bool {
		return p.all(victim, func(m *member) bool { return len(m.epochs) > 0 && len(m.lost) > 0 })
	})
	if errors.Is(err, errTimeout) {
		var stuck []string
		for _, r := range slices.Sorted(maps.Keys(p.live)) {
			if m := p.live[r]; m != victim && len(m.epochs) == 0 {
				stuck = append(stuck, fmt.Sprint(r))
			}
		}
		p.res.violate("hang: %v after rank %d died in %s, ranks %s have not completed a step without it", hangTimeout, victim.rank, victim.dies, strings.Join(stuck, ","))
		p.saveDiagnostics()
		return 0, 0, errBroken
	}
	if err != nil {
		return 0, 0, err
	}
	var first *epochLine
	want := p.ranks(victim)
	for _, r := range slices.Sorted(maps.Keys(p.live)) {
		m := p.live[r]
		if m == victim {
			continue
		}
		e := m.epochs[0]
		last = max(last, e.at)
		if e.set != want {
			p.res.violate("rank %d died in %s: rank %d continued with ranks %s, want %s", victim.rank, victim.dies, r, e.set, want)
		}
		for _, l := range m.lost {
			if l.who != fmt.Sprint(victim.rank) {
				p.res.violate("rank %d died in %s: rank %d was told that rank %s is lost (%s)", victim.rank, victim.dies, r, l.who, l.text)
			}
		}
		view = max(view, m.lost[0].at)
		if first == nil {
			first = &e
		} else if e.epoch != first.epoch || e.seq != first.seq || e.step != first.step || e.set != first.set {
			p.res.violate("survivors of rank %d differ: %v; rank %d: %v", victim.rank, *first, r, e)
		}
	}
	return view, last, nil
}

// replace starts a replacement for the victim, and waits until all ranks have completed a step with it.
func (p *population) replace(victim *member) (*member, error) {
	a := victim.args
	a.Rejoin = true
	q, err := p.start(a)
	if err != nil {
		return nil, err
	}
	m := &member{proc: q}
	p.live[a.Rank] = m
	set := p.everybody()
	err = p.until(2*hangTimeout, "the replacement to complete a step", func() bool {
		return m.entered != "" && p.all(nil, func(m *member) bool { return m.in(set) })
	})
	if errors.Is(err, errTimeout) {
		p.res.violate("the replacement of rank %d, killed in %s, did not join within %v", a.Rank, victim.dies, 2*hangTimeout)
		p.saveDiagnostics()
		return nil, errBroken
	}
	return m, err
}

// saveDiagnostics saves diagnostics after a failure, if Options.Keep is set. It asks each live rank for its state, kills it with SIGQUIT to get its
// goroutines' stacks, and writes all output to files.
func (p *population) saveDiagnostics() {
	p.trials++
	if p.o.Keep == "" {
		return
	}
	listen := func(d time.Duration, until func() bool) {
		for t := time.After(d); !until(); {
			select {
			case e := <-p.events:
				if m := p.live[e.p.rank]; m != nil && m.proc == e.p {
					m.heard = append(m.heard, e.text)
				}
			case <-t:
				return
			}
		}
	}
	for _, m := range p.live {
		_ = m.Tell("state")
	}
	listen(200*time.Millisecond, func() bool { return false })
	for _, m := range p.live {
		m.Signal(syscall.SIGQUIT)
	}
	listen(3*time.Second, func() bool {
		return p.all(nil, func(m *member) bool {
			select {
			case <-m.done:
				return true
			default:
				return false
			}
		})
	})
	for r, m := range p.live {
		s := fmt.Sprintf("%s\n\n%s\n\n%s\n", strings.Join(p.res.Violations, "\n"), strings.Join(m.heard, "\n"), m.stderr())
		_ = os.WriteFile(filepath.Join(p.o.Keep, fmt.Sprintf("%s.%d.rank%d.txt", p.res.Name, p.trials, r)), []byte(s), 0o644)
	}
}
