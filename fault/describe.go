package fault

import (
	"fmt"
	"strings"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// This file describes each event, effect, message and Board call in one sentence, for serry replay. detail.go prints all of their fields.

// describe describes an event ("rank 2 says: ...") or an effect ("tells rank 2: ...").
func describe(x any) string {
	switch x := x.(type) {
	case tapeStart:
		return describeStart(&x)
	case tapeEnd:
		return "the log is full: later steps were not recorded"

	case Received:
		return fmt.Sprintf("%s says: %s", describeSender(x.From, x.Nonce), describeMsg(x.Msg))
	case Died:
		return fmt.Sprintf("the kernel says that %s is dead", describeID(x.ID))
	case Silent:
		return fmt.Sprintf("%s missed its heartbeats", describeID(x.ID))
	case Stalled:
		return fmt.Sprintf("the link to %s passes heartbeats but no data", describeID(x.ID))
	case Faint:
		return "heartbeats were recently interrupted from " + describeRanks(x.Slots)
	case Carrying:
		return fmt.Sprintf("data moves on the link to %s", describeID(x.ID))
	case Heard:
		return fmt.Sprintf("%s sends heartbeats again", describeID(x.ID))
	case Closed:
		if len(x.Groups) == 0 {
			return "no group had to stop for " + describeBallot(x.Ballot)
		}
		return fmt.Sprintf("stopped for %s: %s", describeBallot(x.Ballot), joinFirst(x.Groups, func(g GroupDone) string {
			return fmt.Sprintf("group %x, in which %s", g.Group, describeProgress(g.Done))
		}))
	case Created:
		return fmt.Sprintf("group %x was created with %s", x.Group.ID, describeRanks(x.Group.Slots))
	case Dropped:
		return fmt.Sprintf("this rank has left group %x", x.Group)
	case Overdue:
		return fmt.Sprintf("%v timed out, and %s has not arrived", waitfor.Op{Group: x.Group, Seq: x.Seq}, describeRanks(x.Missing))
	case Waiting:
		return "the caller " + describeWait(x.Group, x.Seq, x.Missing, x.Held)
	case Mismatched:
		return fmt.Sprintf("the call of %s in group %x differs: %s", describeID(x.Peer), x.Group, x.Reason)
	case Abort:
		if x.Group == 1 {
			return "this rank aborts: " + x.Reason
		}
		return fmt.Sprintf("group %x is aborted: %s", x.Group, x.Reason)
	case Depart:
		return describeDeparture(x.Group, x.Slots)
	case Leave:
		return "this rank wants to leave"
	case JoinAsk:
		return fmt.Sprintf("%s asks to join%s", describeJoiner(x.Member.Nonce), asRank(x.Member.Slot))
	case Entered:
		return fmt.Sprintf("the caller has entered Boundary %d", x.Count)
	case Busy:
		return fmt.Sprintf("the caller has passed Boundary %d with steps in flight", x.Count)
	case Quiet:
		return fmt.Sprintf("the caller waits in Boundary %d, with all operations complete", x.Count)
	case Witnessed:
		return describeWitnessed(&x)
	case Tick:
		return "its timer expires"

	case Send:
		return fmt.Sprintf("tells %s: %s", describeSender(x.To, x.Nonce), describeMsg(x.Msg))
	case Close:
		return fmt.Sprintf("stops %s for %s", describeGroups(x.Groups), describeBallot(x.Ballot))
	case Reopen:
		return fmt.Sprintf("reopens %s", describeGroups(x.Groups))
	case Install:
		return describeInstall(&x)
	case Timer:
		if x.At == 0 {
			return "needs no timer"
		}
		return fmt.Sprintf("sets its timer to %v", x.At)
	case AskWaiting:
		return "asks the caller what it waits for"
	case AskWitness:
		r, err := parseWitnessRecord(x.New)
		if err != nil {
			return fmt.Sprintf("asks the witness for a vote that cannot be read: %v", err)
		}
		return "asks the witness to hold: " + describeWitnessRecord(&r)
	case Hold:
		if x.Count == 0 {
			return "will stop the caller in its next Boundary, for a joining rank"
		}
		return fmt.Sprintf("will stop the caller in Boundary %d, for a joining rank", x.Count)
	case Release:
		return "releases the caller"
	case Evicted:
		return fmt.Sprintf("is evicted in epoch %d: %s", x.Epoch, x.Why)
	case NoQuorum:
		return "ends without a quorum: " + x.Why
	case Left:
		if x.Last {
			return "has left, as the last member"
		}
		return "has left"
	case Note:
		return "notes: " + x.Text
	}
	return detail(x)
}

// describeMsg describes a message from the point of view of its sender.
func describeMsg(m Msg) string {
	switch m := m.(type) {
	case catchUpRequest:
		return fmt.Sprintf("I am in epoch %d", m.Epoch)
	case evictionNotice:
		return fmt.Sprintf("we are in epoch %d without you, who were in %d: %s", m.Epoch, m.At, m.Why)
	case prepare:
		return fmt.Sprintf("prepare %s to end epoch %d: %s", describeBallot(m.Ballot), m.Epoch, describeReasons(&m))
	case promise:
		s := "promise for " + describeBallot(m.Ballot)
		if m.Accepted != (Ballot{}) {
			s += fmt.Sprintf("; on my host %s was accepted before, for %s", describeBallot(m.Accepted), describeValue(&m.Value))
		}
		return s + describeProxyVotes(m.Dead) + afterSemicolon(describeReports(m.Reports))
	case nack:
		return fmt.Sprintf("reject %s: I promised %s", describeBallot(m.Ballot), describeBallot(m.Promised))
	case accept:
		return fmt.Sprintf("accept in %s: %s", describeBallot(m.Ballot), describeValue(&m.Value))
	case accepted:
		return "accepted " + describeBallot(m.Ballot) + describeProxyVotes(m.Dead)
	case keepAlive:
		return fmt.Sprintf("%s is still running, and waits for others", describeBallot(m.Ballot))
	case commit:
		return "commit: " + describeValue(&m.Value)
	case reportBatch:
		if s := describeReports(m.Reports); s != "" {
			return s
		}
		return "all suspicions are withdrawn"
	case livenessQuery:
		return fmt.Sprintf("is %s alive?", describeID(m.ID))
	case livenessReply:
		if m.Dead {
			return describeID(m.ID) + " is dead"
		}
		return describeID(m.ID) + " lives"
	case waitQuery:
		return fmt.Sprintf("%v is waiting for you: what are you waiting for?", waitfor.Op{Group: m.Group, Seq: m.Seq})
	case waitReply:
		s := "I have not arrived at "
		if (waitfor.Reached{Op: m.Arrived, Owes: m.Owes}).At(m.Seq) {
			s = "I have arrived at "
		}
		return fmt.Sprintf("%s%v; my caller %s", s, waitfor.Op{Group: m.Group, Seq: m.Seq}, describeWait(m.WaitGroup, m.WaitSeq, m.Missing, m.Held))
	case forwardedJoin:
		return fmt.Sprintf("%s asks to join%s", describeJoiner(m.Member.Nonce), asRank(m.Member.Slot))
	case holdRequest:
		return "a process asks to join: stop in your next Boundary, and say how many you have entered"
	case boundaryCount:
		return fmt.Sprintf("I have entered %d Boundaries", m.Count)
	case holdAt:
		return fmt.Sprintf("a rank joins at Boundary %d: stop there", m.At)
	case holdReady:
		return fmt.Sprintf("I wait in Boundary %d", m.At)
	case holdRefused:
		return "I no longer wait in that Boundary"
	case holdRelease:
		return "the join is off: continue"
	case withdrawal:
		return fmt.Sprintf("I hear members again; still silent: %v", m.Silent.Slots())
	case gaveUp:
		return "I am ending and no longer vote: " + m.Why
	case Join:
		return "I ask to join" + asRank(m.Member.Slot)
	case Welcome:
		return fmt.Sprintf("you are %s from epoch %d on, and begin in Boundary %d with %s", describeID(m.Self), m.View.Epoch, m.At, describeRanks(ranksOf(m.View.Members)))
	case Refused:
		return "join refused: " + m.Reason
	case Stale:
		return fmt.Sprintf("epoch %d has %s: connect to them and ask again", m.View.Epoch, describeRanks(ranksOf(m.View.Members)))
	}
	return detail(m)
}

func describeStart(x *tapeStart) string {
	s := fmt.Sprintf("%s begins in epoch %d, with %s", describeID(x.Self), x.View.Epoch, describeRanks(ranksOf(x.View.Members)))
	if x.Change.Epoch != 0 {
		s += ": " + describeValue(&x.Change)
	}
	if x.Witness {
		s += "; the world has a witness"
	}
	return s
}

func describeInstall(x *Install) string {
	s := fmt.Sprintf("begins epoch %d, with %s", x.View.Epoch, describeRanks(ranksOf(x.View.Members)))
	if len(x.Lost) > 0 {
		s += "; lost: " + describeRanks(ranksOf(x.Lost))
	}
	if len(x.Joined) > 0 {
		s += fmt.Sprintf("; new, from Boundary %d on: %s", x.At, describeRanks(ranksOf(x.Joined)))
	}
	return s + describeCuts(x.Cuts) + inParentheses(x.Why)
}

// describeValue describes the view change that a ballot proposes.
func describeValue(v *Value) string {
	s := fmt.Sprintf("epoch %d with %s", v.Epoch, describeRanks(v.Stay))
	if len(v.New) > 0 {
		s += fmt.Sprintf("; new, from Boundary %d on: %s", v.At, describeRanks(ranksOf(v.New)))
	}
	return s + describeCuts(v.Cuts) + inParentheses(v.Why)
}

func describeDeparture(group uint64, who Set) string {
	return fmt.Sprintf("group %x was closed by %s", group, describeRanks(who))
}

func describeCuts(cs []Cut) string {
	return afterSemicolon(joinFirst(cs, func(c Cut) string {
		if c.Fail != "" {
			return fmt.Sprintf("group %x fails permanently after op %d: %s", c.Group, c.Seq, c.Fail)
		}
		return fmt.Sprintf("group %x is cut after op %d", c.Group, c.Seq)
	}))
}

// describeReasons describes why a ballot was started.
func describeReasons(m *prepare) string {
	var s []string
	if len(m.Suspects) > 0 {
		s = append(s, joinFirst(m.Suspects, func(x suspicion) string { return x.Why }))
	}
	if len(m.Joiners) > 0 {
		s = append(s, fmt.Sprintf("%s joins at Boundary %d", describeRanks(ranksOf(m.Joiners)), m.At))
	}
	if len(s) == 0 && len(m.Groups) > 0 {
		s = append(s, describeGroups(m.Groups)+" must be cut, or has failed")
	}
	if len(s) == 0 {
		return "an earlier ballot must be completed"
	}
	return strings.Join(s, "; ")
}

// describeReports describes a list of reports, of which the first is the sender's own. It returns "" if all are empty.
func describeReports(rs []report) string {
	if len(rs) == 0 {
		return ""
	}
	own, others := describeReport(&rs[0], "I do not hear ", ""), joinFirst(rs[1:], func(r report) string {
		return describeReport(&r, describeID(r.From)+" does not hear ", describeID(r.From)+" says that ")
	})
	if own == "" {
		return others
	}
	return own + afterSemicolon(others)
}

func describeReport(r *report, deaf, says string) string {
	var s []string
	if !r.Silent.Empty() {
		s = append(s, deaf+describeRanks(r.Silent))
	}
	if len(r.Suspects) > 0 {
		s = append(s, says+joinFirst(r.Suspects, func(x suspicion) string { return x.Why }))
	}
	if len(r.Fails) > 0 {
		s = append(s, says+joinFirst(r.Fails, func(f cutRequest) string { return fmt.Sprintf("group %x must be cut%s", f.Group, inParentheses(f.Why)) }))
	}
	return strings.Join(s, ", ")
}

func describeWitnessed(x *Witnessed) string {
	if x.Err != "" {
		return "the witness does not answer: " + x.Err
	}
	if len(x.Held) == 0 {
		return "the witness has no record of this world"
	}
	r, err := parseWitnessRecord(x.Held)
	if err != nil {
		return fmt.Sprintf("the witness's record cannot be decoded: %v", err)
	}
	return "the witness holds: " + describeWitnessRecord(&r)
}

func describeWitnessRecord(r *witnessRecord) string {
	switch {
	case r.Accepted != (Ballot{}):
		return fmt.Sprintf("%s is accepted, for %s", describeBallot(r.Accepted), describeValue(&r.Value))
	case r.Promised != (Ballot{}):
		return fmt.Sprintf("%s is promised, to end epoch %d", describeBallot(r.Promised), r.Epoch)
	}
	return "no vote yet"
}

// describe describes a call to the Board.
func (x *boardCall) describe() string {
	vote := "no vote yet"
	switch {
	case x.Accepted != (Ballot{}):
		vote = describeBallot(x.Accepted) + " is accepted"
	case x.Promised != (Ballot{}):
		vote = describeBallot(x.Promised) + " is promised"
	}
	switch {
	case !x.Read:
		return fmt.Sprintf("shows its host: in epoch %d, %s", x.Epoch, vote)
	case !x.OK:
		return fmt.Sprintf("sees that %s has shown nothing", describeID(x.ID))
	}
	return fmt.Sprintf("sees what %s has shown: in epoch %d, %s", describeID(x.ID), x.Epoch, vote)
}

// describeWait describes what a caller is waiting for.
func describeWait(group, seq uint64, missing Set, held bool) string {
	switch {
	case held:
		return "is held in a Boundary, for a joining rank"
	case group == 0:
		return "waits for nothing"
	}
	return fmt.Sprintf("waits in %v for %s", waitfor.Op{Group: group, Seq: seq}, describeRanks(missing))
}

func describeProgress(ds []Done) string {
	return joinFirst(ds, func(d Done) string { return fmt.Sprintf("rank %d has reached op %d", d.Slot, d.Seq) })
}

// describeBallot numbers a ballot within its epoch.
func describeBallot(b Ballot) string {
	if b == (Ballot{}) {
		return "no attempt"
	}
	return fmt.Sprintf("ballot %d of rank %d", (b.Num-1)&(1<<ballotBits-1)+1, b.Slot)
}

func describeID(id ID) string {
	if id.Inc > 1 {
		return fmt.Sprintf("rank %d (incarnation %d)", id.Slot, id.Inc)
	}
	return fmt.Sprintf("rank %d", id.Slot)
}

// describeSender names a member, or a joiner by its nonce.
func describeSender(id ID, n Nonce) string {
	if id.Inc == 0 {
		return describeJoiner(n)
	}
	return describeID(id)
}

func describeJoiner(n Nonce) string { return fmt.Sprintf("newcomer %x", n[:4]) }

func asRank(slot int) string {
	if slot < 0 {
		return ""
	}
	return fmt.Sprintf(" as rank %d", slot)
}

func describeRanks(s Set) string {
	if s.Empty() {
		return "nobody"
	}
	return slots.Ranks(s.Slots())
}

func describeGroups(ids []uint64) string {
	if len(ids) == 0 {
		return "no group"
	}
	return joinFirst(ids, func(id uint64) string { return fmt.Sprintf("group %x", id) })
}

func describeProxyVotes(dead []ID) string {
	if len(dead) == 0 {
		return ""
	}
	return ", also for the dead " + joinFirst(dead, describeID)
}

func inParentheses(why string) string {
	if why == "" {
		return ""
	}
	return " (" + why + ")"
}

func afterSemicolon(s string) string {
	if s == "" {
		return ""
	}
	return "; " + s
}

// joinFirst joins the descriptions of the first few items, and leaves out empty ones.
func joinFirst[T any](xs []T, say func(T) string) string {
	var s []string
	for i, x := range xs {
		if len(s) == maxItems {
			s = append(s, fmt.Sprintf("and %d more", len(xs)-i))
			break
		}
		if t := say(x); t != "" {
			s = append(s, t)
		}
	}
	return strings.Join(s, ", ")
}
