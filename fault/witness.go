package fault

import (
	"bytes"
	"errors"
	"fmt"
	"time"
)

// What the witness does, and why it is enough, is in the package comment.

// register is what the witness holds.
type witnessRecord struct {
	Epoch    uint64
	Promised Ballot
	Accepted Ballot // zero: none
	Value    Value
}

const witnessVersion = 2

func (r *witnessRecord) code(c *codec) {
	c.u64(&r.Epoch)
	c.ballot(&r.Promised)
	c.ballot(&r.Accepted)
	if r.Accepted != (Ballot{}) {
		c.value(&r.Value)
	}
}

func (r witnessRecord) encode() []byte {
	c := codec{b: []byte{witnessVersion}}
	r.code(&c)
	return c.b
}

func parseWitnessRecord(b []byte) (r witnessRecord, err error) {
	if len(b) == 0 || b[0] != witnessVersion {
		return r, fmt.Errorf("fault: %d bytes that are no vote of version %d", len(b), witnessVersion)
	}
	c := codec{b: b[1:], dec: true}
	r.code(&c)
	if c.err == nil && len(c.b) > 0 {
		c.fail(errTrailer)
	}
	if c.err == nil && r.Accepted != (Ballot{}) && r.Value.Epoch != r.Epoch+1 {
		c.fail(errors.New("fault: a vote for a value of another epoch"))
	}
	return r, c.err
}

// FirstVote is what the register of a new world holds: no vote. The founder stores it before the others know the world.
func FirstVote() []byte { return witnessRecord{}.encode() }

// in returns the register as it is for an epoch that is not before its own.
func (r witnessRecord) in(epoch uint64) witnessRecord {
	if r.Epoch < epoch {
		return witnessRecord{Epoch: epoch}
	}
	return r
}

// witness is what a coordinator knows of it.
type witness struct {
	held  []byte // what it held when it was last asked
	reg   witnessRecord
	since Time   // since when its vote is what we lack, and nothing new comes of it; 0: something did
	again Time   // when to ask (again)
	why   string // what is wrong with it
}

// wantsWitness says that the vote of the witness is what our ballot lacks: it has exactly half, and those who have not
// answered are out of reach, or had their time.
func (m *Machine) wantsWitness(a *attempt) bool {
	votes := m.votes(a)
	if !m.cfg.Witness || !exactlyHalf(m.view, votes) || m.enough(votes, a.witness) {
		return false
	}
	if m.now-a.since >= m.cfg.BallotTimeout {
		return true
	}
	for _, p := range m.view.Members {
		if !votes.Has(p.Slot) && !m.detector.isDead(p.ID) && !m.detector.isSilent(p.ID) {
			return false
		}
	}
	return true
}

// askWitness asks for the vote that our ballot lacks, if it lacks one.
func (m *Machine) askWitness(a *attempt) {
	if !m.wantsWitness(a) {
		return
	}
	w := &m.witness
	if w.since == 0 {
		w.since = m.now
	}
	a.beat = min(a.beat, m.now+m.cfg.BallotTimeout/2) // it is slow, and the others must not overtake us meanwhile
	if m.now < w.again {
		return
	}
	w.again = m.now + max(m.cfg.WitnessLimit/3, 1) // the answer, or our question, may be lost
	if len(w.held) == 0 {
		w.held = FirstVote()
		w.reg = witnessRecord{}
	}
	r := w.reg.in(m.view.Epoch)
	if r.Epoch > m.view.Epoch {
		return
	}
	r.Epoch, r.Promised = m.view.Epoch, a.ballot
	if a.asking {
		r.Accepted, r.Value = a.ballot, a.value
	}
	m.emit(AskWitness{Old: w.held, New: r.encode(), Within: m.cfg.WitnessLimit})
}

// onWitnessed takes the vote of the witness, or learns that a higher ballot has it.
func (m *Machine) onWitnessed(e Witnessed) {
	w := &m.witness
	switch {
	case e.Err != "":
		w.why = clip(e.Err)
		w.again = max(w.again, m.now+2*m.cfg.BallotTimeout)
		return
	case len(e.Held) == 0:
		w.why = "it has no record of this world: the world was ended there, or the record was removed or has expired"
		return
	}
	r, err := parseWitnessRecord(e.Held)
	if err != nil {
		w.why = fmt.Sprintf("its record cannot be decoded: %v", err)
		return
	}
	news := !bytes.Equal(w.held, e.Held)
	w.held, w.reg = e.Held, r
	if r.Epoch > m.view.Epoch {
		w.why = fmt.Sprintf("it has voted in epoch %d: the others have continued", r.Epoch)
		return
	}
	if news { // or it does not do what it is asked
		w.since, w.again = 0, 0
	}
	if r.Epoch != m.view.Epoch {
		return // free: asked with that next
	}
	m.maxNum = max(m.maxNum, r.Promised.Num)
	a := m.att
	if r.Accepted != (Ballot{}) && (a == nil || !a.asking) {
		m.publish(r.Value) // exactly half had accepted it before the witness was asked to: it is chosen
		m.install(&r.Value)
		return
	}
	switch {
	case a == nil:
	case a.ballot.Less(r.Promised):
		m.onNack(nack{m.header(), a.ballot, r.Promised})
	case a.asking && r.Accepted == a.ballot, !a.asking && r.Promised == a.ballot:
		a.witness = true
	}
}

// witnessDue is when the witness is to be asked, or has not answered for too long; 0: it is not needed.
func (m *Machine) witnessDue() Time {
	a, w := m.att, &m.witness
	switch {
	case a == nil || !m.cfg.Witness || !exactlyHalf(m.view, m.votes(a)) || m.enough(m.votes(a), a.witness):
		return 0
	case !m.wantsWitness(a):
		return a.since + m.cfg.BallotTimeout
	case w.since == 0:
		return max(w.again, m.now)
	case m.lasted(w.since, m.cfg.WitnessLimit):
		return max(w.again, m.now)
	}
	return min(max(w.again, m.now), w.since+m.cfg.WitnessLimit)
}

// anew is what is left where nobody can go on. Under the old run id all would wait for those who may live.
const restartAdvice = "start all ranks with a new run id, from a checkpoint"

// advice says what a process without a quorum can do.
func (m *Machine) advice(can Set) string {
	switch {
	case m.cfg.Witness || !exactlyHalf(m.view, can):
		return "the others may have continued without this rank: rejoin them once they are reachable; if they are lost permanently, " + restartAdvice
	}
	return fmt.Sprintf("in an even split only the half with the lowest rank (%d) continues, and this rank is in the other half; "+
		"if that half is lost permanently, %s; with a witness (SERRY_WITNESS) either half can continue", m.view.Members[0].Slot, restartAdvice)
}

// unwitnessed says why a half cannot decide.
func (m *Machine) unwitnessed(since Time) string {
	waited := (m.now - since).Round(time.Millisecond)
	if m.lasted(since, m.cfg.QuorumTimeout) {
		waited = max(m.cfg.QuorumTimeout, m.cfg.WitnessLimit)
	}
	why := m.witness.why
	if why == "" {
		why = "no answer"
	}
	return fmt.Sprintf("this half needs the vote of the witness, and did not get it in %v (%s): check that the witness is reachable "+
		"from here, and join again; if the others are lost permanently, %s", waited, why, restartAdvice)
}

// reachesNone says that all of these are silent or dead, and some are there.
func (m *Machine) reachesNone(ms []Member) bool {
	for _, p := range ms {
		if !m.detector.isSilent(p.ID) && !m.detector.isDead(p.ID) {
			return false
		}
	}
	return len(ms) > 0
}
