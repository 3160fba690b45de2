package fault

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"time"
)

// witnessRecord is the acceptor state that the witness stores. It only ever increases, in the order of (Epoch, Promised, Accepted).
type witnessRecord struct {
	Epoch    uint64
	Promised Ballot
	Accepted Ballot // zero if the witness has accepted no ballot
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

// forEpoch returns the record as a proposer in that epoch sees it. The votes of earlier epochs no longer matter.
func (r witnessRecord) forEpoch(epoch uint64) witnessRecord {
	if r.Epoch < epoch {
		return witnessRecord{Epoch: epoch}
	}
	return r
}

// FirstVote returns the initial contents of a new world's witness register. The founder must store them before any other process
// learns of the world.
func FirstVote() []byte { return witnessRecord{}.encode() }

// witnessClient is a proposer's access to the witness. The witness is only a register with compare-and-set, so the client computes
// the acceptor's next state itself, from the last contents that it has seen. The package comment explains why that is safe.
type witnessClient struct {
	*env
	encoded []byte        // the contents of the register in its last answer; empty: it has not answered yet
	record  witnessRecord // the decoded form of encoded

	waitingSince Time   // since when a ballot has waited for the witness while the register did not change; 0: no ballot waits
	retryAt      Time   // when to send the next request
	problem      string // why the witness has not voted, if that is known
}

// requestVote asks the witness to promise a ballot, or, with a value, to accept it. It limits the rate of requests.
func (w *witnessClient) requestVote(b Ballot, v *Value) {
	w.waitingSince = cmp.Or(w.waitingSince, w.now)
	if w.now < w.retryAt {
		return
	}
	w.retryAt = w.now + max(w.cfg.WitnessLimit/3, 1) // the request or its answer may be lost
	if len(w.encoded) == 0 {
		w.encoded, w.record = FirstVote(), witnessRecord{}
	}
	next := w.record.forEpoch(w.view.Epoch)
	if next.Epoch > w.view.Epoch {
		return // the register holds a vote of this epoch or a later one, on which another half may rely, so it must not be overwritten
	}
	next.Epoch, next.Promised = w.view.Epoch, b
	if v != nil {
		next.Accepted, next.Value = b, *v
	}
	w.emit(AskWitness{Old: w.encoded, New: next.encode(), Within: w.cfg.WitnessLimit})
}

// onAnswer records an answer. It returns the witness's state if that belongs to the current epoch, and otherwise nil.
func (w *witnessClient) onAnswer(e Witnessed) *witnessRecord {
	if e.Err != "" {
		w.problem = clip(e.Err)
		w.retryAt = max(w.retryAt, w.now+2*w.cfg.BallotTimeout)
		return nil
	}
	if len(e.Held) == 0 {
		w.problem = "it has no record of this world: the world was ended there, or the record was removed or has expired"
		return nil
	}
	r, err := parseWitnessRecord(e.Held)
	if err != nil {
		w.problem = fmt.Sprintf("its record cannot be decoded: %v", err)
		return nil
	}
	changed := !bytes.Equal(w.encoded, e.Held)
	w.encoded, w.record = e.Held, r
	if r.Epoch > w.view.Epoch {
		w.problem = fmt.Sprintf("it has voted in epoch %d: the others have continued", r.Epoch)
		return nil
	}
	if changed { // only a change restarts the timer, so that a witness that answers but never stores anything still times out
		w.waitingSince, w.retryAt = 0, 0
	}
	if r.Epoch < w.view.Epoch {
		return nil
	}
	return &r
}

// due returns when a ballot that needs the witness must next run: at the next retry, or at the end of WitnessLimit.
func (w *witnessClient) due() Time {
	retry := max(w.retryAt, w.now)
	if w.waitingSince == 0 || w.lasted(w.waitingSince, w.cfg.WitnessLimit) {
		return retry
	}
	return min(retry, w.waitingSince+w.cfg.WitnessLimit)
}

// advice returns a message that the witness has not voted since the given time, and what the user can do about it.
func (w *witnessClient) advice(since Time) string {
	waited := (w.now - since).Round(time.Millisecond)
	if w.lasted(since, w.cfg.QuorumTimeout) {
		waited = max(w.cfg.QuorumTimeout, w.cfg.WitnessLimit)
	}
	return fmt.Sprintf("this half needs the vote of the witness, and did not get it in %v (%s): check that the witness is reachable "+
		"from here, and join again; if the others are lost permanently, %s", waited, cmp.Or(w.problem, "no answer"), restartAdvice)
}

// newEpoch keeps the cached contents of the register only if they belong to an earlier epoch. If they belong to the new one, they hold a
// vote that no ballot of this process has examined yet. Forgetting them makes the next compare-and-set fail, and its answer then delivers
// that vote.
func (w *witnessClient) newEpoch() {
	if w.record.Epoch >= w.view.Epoch {
		w.encoded, w.record = nil, witnessRecord{}
	}
	w.waitingSince, w.retryAt, w.problem = 0, 0, ""
}
