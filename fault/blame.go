package fault

import (
	"slices"

	"github.com/serry-project/serry/internal/base/waitfor"
)

// The wait-for graph. A chase starts at an operation whose deadline is over here, and asks along: each rank that an
// operation misses is asked about that operation, and those whom it waits for itself are asked next. A rank that has not
// arrived and waits for nothing, or does not answer, is a sink: it is late, unless it is held in a Boundary. The answers
// are given at different times, so a ring is asked a second time: whoever waits for the same operation in both answers
// waited for it all the time between, and so all of the ring did at once.

// wait is what somebody waits in: a waitfor.Op.
type wait struct{ group, seq uint64 }

// question asks a rank about an operation.
type question struct {
	slot int
	wait
}

// answer is what it said.
type answer struct {
	question
	asked Time
	until Time
	known bool
	mute  bool // did not answer in time
	waitReply
}

type chase struct {
	token   uint64
	root    wait
	missing Set
	asked   []answer
	ring    []answer // to be confirmed
}

type blame struct {
	token   uint64
	chases  []chase
	pending []waiting // questions that our host answers
	over    []wait    // operations whose deadline is over here
	idle    []idler   // who was found to wait for nothing
}

// idler is a rank that answered that it has not arrived and waits for nothing. Others may have held it up until a moment
// ago, so it is late only if it still says so when it is asked again.
type idler struct {
	question
	at     Time
	waited Time // status.Waited of that answer
}

// stillIdle reports whether a rank has had AskTimeout to arrive since it first gave this answer. Time that it has spent waiting
// for other ranks in between does not count.
func (m *Machine) stillIdle(a *answer) bool {
	b, q := &m.blame, a.question
	if i := slices.IndexFunc(b.idle, func(x idler) bool { return x.question == q }); i >= 0 {
		return m.now-b.idle[i].at-max(a.Waited-b.idle[i].waited, 0) >= m.cfg.AskTimeout
	}
	if len(b.idle) >= 4*MaxSlots {
		b.idle = b.idle[1:]
	}
	b.idle = append(b.idle, idler{q, m.now, a.Waited})
	return false
}

// waiting is a question of another that our host was asked about.
type waiting struct {
	token uint64
	from  ID
	x     waitQuery
}

func (b *blame) due() (at Time) {
	for _, c := range b.chases {
		for _, a := range c.asked {
			if !a.known && !a.mute && (at == 0 || a.until < at) {
				at = a.until
			}
		}
	}
	return at
}

func (m *Machine) onOverdue(e Overdue) {
	m.quorum.onOverdue()
	w := wait{e.Group, e.Seq}
	b := &m.blame
	if !slices.Contains(b.over, w) {
		b.over = append(b.over, w)
		if len(b.over) > 64 {
			b.over = b.over[1:]
		}
	}
	if slices.ContainsFunc(b.chases, func(c chase) bool { return c.root == w }) {
		return
	}
	b.token++
	c := chase{token: b.token, root: w, missing: e.Missing.And(m.all)}
	c.missing.Del(m.self.Slot)
	for s := c.missing.Next(0); s >= 0; s = c.missing.Next(s + 1) {
		m.question(&c, question{s, w})
	}
	b.chases = append(b.chases, c)
}

// answerLimit is how long a member may take to answer. From another host the answer, and what shows that it has arrived,
// may only be under way: that a link moves nothing says something after HeartbeatLimit, not before. The same holds within a host
// for a link on which an earlier question has just been queued behind data.
func (m *Machine) answerLimit(p *Member) Time {
	limit := max(m.cfg.AskTimeout, m.cfg.HeartbeatLimit)
	if at := m.detector.carried[p.Slot]; p.Host == m.host && (at == 0 || m.now-at > limit) {
		return m.cfg.AskTimeout
	}
	return limit
}

// Asking says that ranks are being asked what they wait for.
func (m *Machine) Asking() bool { return len(m.blame.chases) > 0 }

// AwaitsAnswers reports whether a member could be dropped for not answering a question or a prepare.
func (m *Machine) AwaitsAnswers() bool { return m.Asking() || m.proposer.awaitsPromises() }

// onCarrying gives a member more time: moving bytes are nobody's fault (P5).
func (m *Machine) onCarrying(id ID) {
	p := m.at(id.Slot)
	if p == nil || p.ID != id {
		return
	}
	limit := max(m.cfg.AskTimeout, m.cfg.HeartbeatLimit)
	m.detector.carried[id.Slot] = m.now
	for _, c := range m.blame.chases {
		for i := range c.asked {
			if a := &c.asked[i]; a.slot == id.Slot && !a.mute {
				a.until = min(m.now+limit, a.asked+maxExtensions*limit)
			}
		}
	}
}

// question asks a rank once.
func (m *Machine) question(c *chase, q question) {
	p := m.at(q.slot)
	if p == nil || slices.ContainsFunc(c.asked, func(a answer) bool { return a.question == q }) {
		return
	}
	c.asked = append(c.asked, answer{question: q, asked: m.now, until: m.now + m.answerLimit(p)})
	m.send(p.ID, waitQuery{m.header(), c.token, q.group, q.seq})
}

func (m *Machine) onAskStatus(from ID, x waitQuery) {
	b := &m.blame
	b.token++
	b.pending = append(b.pending, waiting{b.token, from, x})
	if len(b.pending) > 4*MaxSlots {
		b.pending = b.pending[1:]
	}
	m.emit(AskWaiting{b.token, x.Group})
}

func (m *Machine) onWaiting(e Waiting) {
	b := &m.blame
	i := slices.IndexFunc(b.pending, func(w waiting) bool { return w.token == e.Token })
	if i < 0 {
		return
	}
	w := b.pending[i]
	b.pending = slices.Delete(b.pending, i, i+1)
	m.send(w.from, waitReply{header: m.header(), Token: w.x.Token, Group: w.x.Group, Seq: w.x.Seq, Arrived: e.Arrived, Owes: e.Owes,
		WaitGroup: e.Group, WaitSeq: e.Seq, Missing: e.Missing, Over: slices.Contains(b.over, wait{e.Group, e.Seq}), Held: e.Held,
		Concurrent: e.Concurrent, Waited: e.Waited})
}

func (m *Machine) onStatus(from ID, x waitReply) {
	for i := range m.blame.chases {
		c := &m.blame.chases[i]
		if c.token != x.Token {
			continue
		}
		q := question{from.Slot, wait{x.Group, x.Seq}}
		j := slices.IndexFunc(c.asked, func(a answer) bool { return a.question == q && !a.known })
		if j < 0 {
			return
		}
		c.asked[j].known, c.asked[j].waitReply = true, x
		if x.reached().At(x.Seq) || x.WaitGroup == 0 || c.ring != nil {
			return
		}
		miss := x.Missing.And(m.all)
		for s := miss.Next(0); s >= 0; s = miss.Next(s + 1) {
			m.question(c, question{s, wait{x.WaitGroup, x.WaitSeq}})
		}
		return
	}
}

// driveBlame ends the chases in which every question is answered or has timed out.
func (m *Machine) driveBlame() {
	b := &m.blame
	for i := 0; i < len(b.chases); i++ {
		c := &b.chases[i]
		open := false
		for j := range c.asked {
			a := &c.asked[j]
			if !a.known && m.now >= a.until && a.slot != m.self.Slot {
				a.mute = true
			}
			open = open || !a.known && !a.mute && m.now < a.until
		}
		if open {
			continue
		}
		done := *c
		b.chases = slices.Delete(b.chases, i, i+1)
		i--
		m.verdict(done)
	}
}

// verdict draws the conclusion of a chase: sinks are late, a ring fails its groups, and otherwise somebody has arrived.
func (m *Machine) verdict(c chase) {
	if c.ring != nil {
		m.confirm(c)
		return
	}
	late, ring := analyse(c.root, c.asked)
	late = slices.DeleteFunc(late, func(a answer) bool { return !a.mute && !m.stillIdle(&a) })
	for _, a := range late {
		if p := m.at(a.slot); p != nil && !slices.ContainsFunc(m.judge.late, func(s suspicion) bool { return s.ID == p.ID }) {
			// Programs written for gloo look for " timeout ", with the spaces.
			m.judge.late = append(m.judge.late, suspicion{ID: p.ID, Kind: CauseLate, Group: a.group, Seq: a.seq, Why: waitfor.Late(a.seen()) + " (the timeout expired)"})
		}
	}
	if len(late) > 0 || len(ring) == 0 {
		return
	}
	m.blame.token++
	again := chase{token: m.blame.token, root: c.root, ring: ring}
	for _, a := range ring {
		m.question(&again, a.question)
	}
	m.blame.chases = append(m.blame.chases, again)
}

// confirm fails the groups of a ring that still stands.
func (m *Machine) confirm(c chase) {
	for _, a := range c.ring {
		if !slices.ContainsFunc(c.asked, func(b answer) bool {
			return b.question == a.question && b.known && !b.reached().At(b.seq) && b.WaitGroup == a.WaitGroup && b.WaitSeq == a.WaitSeq
		}) {
			return
		}
	}
	why := deadlock(c.ring)
	for _, a := range c.ring {
		m.groups.requestFailure(a.WaitGroup, why)
	}
}

// analyse is what waitfor.Judge says of the answers of a chase. An operation may blame if its deadline is over, here or where
// somebody waits in it.
func analyse(root wait, asked []answer) (late, ring []answer) {
	over := map[waitfor.Op]bool{root.op(): true}
	as := make([]waitfor.Answer, len(asked))
	for i := range asked {
		a := &asked[i]
		as[i] = a.seen()
		if a.known && a.Over {
			over[as[i].Waits] = true
		}
	}
	pick := func(at []int) (out []answer) {
		for _, i := range at {
			out = append(out, asked[i])
		}
		return out
	}
	l, r := waitfor.Judge(as, func(o waitfor.Op) bool { return over[o] })
	return pick(l), pick(r)
}

func (s *waitReply) reached() waitfor.Reached { return waitfor.Reached{Op: s.Arrived, Owes: s.Owes} }

func (w wait) op() waitfor.Op { return waitfor.Op{Group: w.group, Seq: w.seq} }

// seen is the answer for package waitfor. One that we owe ourselves blames nobody.
func (a *answer) seen() waitfor.Answer {
	if !a.known {
		return waitfor.Answer{Rank: a.slot, About: a.op(), Mute: a.mute, Held: !a.mute}
	}
	return waitfor.Answer{Rank: a.slot, About: a.op(), Arrived: a.reached(), Waits: waitfor.Op{Group: a.WaitGroup, Seq: a.WaitSeq}, Missing: a.Missing, Held: a.Held,
		Concurrent: a.Concurrent}
}

func deadlock(ring []answer) string {
	as := make([]waitfor.Answer, len(ring))
	for i := range ring {
		as[i] = ring[i].seen()
	}
	return clip(waitfor.Deadlock(as))
}
