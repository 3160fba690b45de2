package fault

import (
	"fmt"
	"strings"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// A tape in plain words: a sentence for each event, effect, message and call of the Board, with who and why. What they leave
// out is in detail.go.

// words says what has happened to this process ("rank 2 says: ..."), or what it does ("tells rank 2: ...").
func words(x any) string {
	switch x := x.(type) {
	case started:
		return begins(&x)
	case tapeEnd:
		return "the log is full: later steps were not recorded"

	case Received:
		return fmt.Sprintf("%s says: %s", peer(x.From, x.Nonce), message(x.Msg))
	case Died:
		return fmt.Sprintf("the kernel says that %s is dead", who(x.ID))
	case Silent:
		return fmt.Sprintf("%s missed its heartbeats", who(x.ID))
	case Stalled:
		return fmt.Sprintf("the link to %s passes heartbeats but no data", who(x.ID))
	case Faint:
		return "heartbeats were recently interrupted from " + ranks(x.Slots)
	case Carrying:
		return fmt.Sprintf("data moves on the link to %s", who(x.ID))
	case Heard:
		return fmt.Sprintf("%s sends heartbeats again", who(x.ID))
	case Closed:
		if len(x.Groups) == 0 {
			return "no group had to stop for " + attemptOf(x.Ballot)
		}
		return fmt.Sprintf("stopped for %s: %s", attemptOf(x.Ballot), some(x.Groups, func(g GroupDone) string {
			return fmt.Sprintf("group %x, in which %s", g.Group, reached(g.Done))
		}))
	case Created:
		return fmt.Sprintf("group %x was created with %s", x.Group.ID, ranks(x.Group.Slots))
	case Dropped:
		return fmt.Sprintf("this rank has left group %x", x.Group)
	case Overdue:
		return fmt.Sprintf("%v timed out, and %s has not arrived", waitfor.Op{Group: x.Group, Seq: x.Seq}, ranks(x.Missing))
	case Waiting:
		return "the caller " + waits(x.Group, x.Seq, x.Missing, x.Held)
	case Abort:
		if x.Group == 1 {
			return "this rank aborts: " + x.Reason
		}
		return fmt.Sprintf("group %x is aborted: %s", x.Group, x.Reason)
	case Depart:
		return departure(x.Group, x.Slots)
	case Leave:
		return "this rank wants to leave"
	case JoinAsk:
		return fmt.Sprintf("%s asks to join%s", newcomer(x.Member.Nonce), asRank(x.Member.Slot))
	case Entered:
		return fmt.Sprintf("the caller has entered Boundary %d", x.Count)
	case Quiet:
		return fmt.Sprintf("the caller waits in Boundary %d, with all operations complete", x.Count)
	case Witnessed:
		return witnessed(&x)
	case Tick:
		return "its timer expires"

	case Send:
		return fmt.Sprintf("tells %s: %s", peer(x.To, x.Nonce), message(x.Msg))
	case Close:
		return fmt.Sprintf("stops %s for %s", groups(x.Groups), attemptOf(x.Ballot))
	case Reopen:
		return fmt.Sprintf("reopens %s", groups(x.Groups))
	case Install:
		return installs(&x)
	case Timer:
		if x.At == 0 {
			return "needs no timer"
		}
		return fmt.Sprintf("sets its timer to %v", x.At)
	case AskWaiting:
		return "asks the caller what it waits for"
	case AskWitness:
		r, err := parseRegister(x.New)
		if err != nil {
			return fmt.Sprintf("asks the witness for a vote that cannot be read: %v", err)
		}
		return "asks the witness to hold: " + holds(&r)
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

// message is what one process says to another: "I" is who says it.
func message(m Msg) string {
	switch m := m.(type) {
	case hello:
		return fmt.Sprintf("I am in epoch %d", m.Epoch)
	case behind:
		return fmt.Sprintf("we are in epoch %d without you, who were in %d: %s", m.Epoch, m.At, m.Why)
	case prepare:
		return fmt.Sprintf("prepare %s to end epoch %d: %s", attemptOf(m.Ballot), m.Epoch, reasons(&m))
	case promise:
		s := "promise for " + attemptOf(m.Ballot)
		if m.Accepted != (Ballot{}) {
			s += fmt.Sprintf("; on my host %s was accepted before, for %s", attemptOf(m.Accepted), proposed(&m.Value))
		}
		return s + votesFor(m.Dead) + and(reports(m.Reports))
	case nack:
		return fmt.Sprintf("reject %s: I promised %s", attemptOf(m.Ballot), attemptOf(m.Promised))
	case accept:
		return fmt.Sprintf("accept in %s: %s", attemptOf(m.Ballot), proposed(&m.Value))
	case accepted:
		return "accepted " + attemptOf(m.Ballot) + votesFor(m.Dead)
	case patience:
		return fmt.Sprintf("%s is still running, and waits for others", attemptOf(m.Ballot))
	case commit:
		return "commit: " + proposed(&m.Value)
	case suspect:
		if s := reports(m.Reports); s != "" {
			return s
		}
		return "all suspicions are withdrawn"
	case ask:
		return fmt.Sprintf("is %s alive?", who(m.ID))
	case vouch:
		if m.Dead {
			return who(m.ID) + " is dead"
		}
		return who(m.ID) + " lives"
	case askStatus:
		return fmt.Sprintf("%v is waiting for you: what are you waiting for?", waitfor.Op{Group: m.Group, Seq: m.Seq})
	case status:
		s := "I have not arrived at "
		if (waitfor.Reached{Op: m.Arrived, Owes: m.Owes}).At(m.Seq) {
			s = "I have arrived at "
		}
		return fmt.Sprintf("%s%v; my caller %s", s, waitfor.Op{Group: m.Group, Seq: m.Seq}, waits(m.WaitGroup, m.WaitSeq, m.Missing, m.Held))
	case joinFwd:
		return fmt.Sprintf("%s asks to join%s", newcomer(m.Member.Nonce), asRank(m.Member.Slot))
	case growAsk:
		return "a process asks to join: stop in your next Boundary, and say how many you have entered"
	case growCount:
		return fmt.Sprintf("I have entered %d Boundaries", m.Count)
	case growAt:
		return fmt.Sprintf("a rank joins at Boundary %d: stop there", m.At)
	case growReady:
		return fmt.Sprintf("I wait in Boundary %d", m.At)
	case growNo:
		return "I no longer wait in that Boundary"
	case growOff:
		return "the join is off: continue"
	case noQuorum:
		return "I am ending and no longer vote: " + m.Why
	case Join:
		return "I ask to join" + asRank(m.Member.Slot)
	case Welcome:
		return fmt.Sprintf("you are %s from epoch %d on, and begin in Boundary %d with %s", who(m.Self), m.View.Epoch, m.At, ranks(slotsOf(m.View.Members)))
	case Refused:
		return "join refused: " + m.Reason
	case Stale:
		return fmt.Sprintf("epoch %d has %s: connect to them and ask again", m.View.Epoch, ranks(slotsOf(m.View.Members)))
	}
	return detail(m)
}

func begins(x *started) string {
	s := fmt.Sprintf("%s begins in epoch %d, with %s", who(x.Self), x.View.Epoch, ranks(slotsOf(x.View.Members)))
	if x.Change.Epoch != 0 {
		s += ": " + proposed(&x.Change)
	}
	if x.Witness {
		s += "; the world has a witness"
	}
	return s
}

func installs(x *Install) string {
	s := fmt.Sprintf("begins epoch %d, with %s", x.View.Epoch, ranks(slotsOf(x.View.Members)))
	if len(x.Lost) > 0 {
		s += "; lost: " + ranks(slotsOf(x.Lost))
	}
	if len(x.Joined) > 0 {
		s += fmt.Sprintf("; new, from Boundary %d on: %s", x.At, ranks(slotsOf(x.Joined)))
	}
	return s + cutsOf(x.Cuts) + because(x.Why)
}

// proposed is what a ballot is for.
func proposed(v *Value) string {
	s := fmt.Sprintf("epoch %d with %s", v.Epoch, ranks(v.Stay))
	if len(v.New) > 0 {
		s += fmt.Sprintf("; new, from Boundary %d on: %s", v.At, ranks(slotsOf(v.New)))
	}
	return s + cutsOf(v.Cuts) + because(v.Why)
}

func departure(group uint64, who Set) string {
	return fmt.Sprintf("group %x was closed by %s", group, ranks(who))
}

func cutsOf(cs []Cut) string {
	return and(some(cs, func(c Cut) string {
		if c.Fail != "" {
			return fmt.Sprintf("group %x fails permanently after op %d: %s", c.Group, c.Seq, c.Fail)
		}
		return fmt.Sprintf("group %x is cut after op %d", c.Group, c.Seq)
	}))
}

// reasons are those for which a ballot was begun.
func reasons(m *prepare) string {
	var s []string
	if len(m.Suspects) > 0 {
		s = append(s, some(m.Suspects, func(x suspicion) string { return x.Why }))
	}
	if len(m.Joiners) > 0 {
		s = append(s, fmt.Sprintf("%s joins at Boundary %d", ranks(slotsOf(m.Joiners)), m.At))
	}
	if len(s) == 0 && len(m.Groups) > 0 {
		s = append(s, groups(m.Groups)+" must be cut, or has failed")
	}
	if len(s) == 0 {
		return "an earlier ballot must be completed"
	}
	return strings.Join(s, "; ")
}

// reports is what some know against others, "" for nothing. The first is that of who says it.
func reports(rs []report) string {
	if len(rs) == 0 {
		return ""
	}
	own, others := against(&rs[0], "I do not hear ", ""), some(rs[1:], func(r report) string {
		return against(&r, who(r.From)+" does not hear ", who(r.From)+" says that ")
	})
	if own == "" {
		return others
	}
	return own + and(others)
}

func against(r *report, deaf, says string) string {
	var s []string
	if !r.Silent.Empty() {
		s = append(s, deaf+ranks(r.Silent))
	}
	if len(r.Suspects) > 0 {
		s = append(s, says+some(r.Suspects, func(x suspicion) string { return x.Why }))
	}
	if len(r.Fails) > 0 {
		s = append(s, says+some(r.Fails, func(f failing) string { return fmt.Sprintf("group %x must be cut%s", f.Group, because(f.Why)) }))
	}
	return strings.Join(s, ", ")
}

func witnessed(x *Witnessed) string {
	if x.Err != "" {
		return "the witness does not answer: " + x.Err
	}
	if len(x.Held) == 0 {
		return "the witness has no record of this world"
	}
	r, err := parseRegister(x.Held)
	if err != nil {
		return fmt.Sprintf("the witness's record cannot be decoded: %v", err)
	}
	return "the witness holds: " + holds(&r)
}

func holds(r *register) string {
	switch {
	case r.Accepted != (Ballot{}):
		return fmt.Sprintf("%s is accepted, for %s", attemptOf(r.Accepted), proposed(&r.Value))
	case r.Promised != (Ballot{}):
		return fmt.Sprintf("%s is promised, to end epoch %d", attemptOf(r.Promised), r.Epoch)
	}
	return "no vote yet"
}

// words says a call of the Board: the votes of a host's processes, in shared memory.
func (x *boardCall) words() string {
	vote := "no vote yet"
	switch {
	case x.Accepted != (Ballot{}):
		vote = attemptOf(x.Accepted) + " is accepted"
	case x.Promised != (Ballot{}):
		vote = attemptOf(x.Promised) + " is promised"
	}
	switch {
	case !x.Read:
		return fmt.Sprintf("shows its host: in epoch %d, %s", x.Epoch, vote)
	case !x.OK:
		return fmt.Sprintf("sees that %s has shown nothing", who(x.ID))
	}
	return fmt.Sprintf("sees what %s has shown: in epoch %d, %s", who(x.ID), x.Epoch, vote)
}

// waits is what a caller does.
func waits(group, seq uint64, missing Set, held bool) string {
	switch {
	case held:
		return "is held in a Boundary, for a joining rank"
	case group == 0:
		return "waits for nothing"
	}
	return fmt.Sprintf("waits in %v for %s", waitfor.Op{Group: group, Seq: seq}, ranks(missing))
}

func reached(ds []Done) string {
	return some(ds, func(d Done) string { return fmt.Sprintf("rank %d has reached op %d", d.Slot, d.Seq) })
}

// attemptOf names a ballot.
func attemptOf(b Ballot) string {
	if b == (Ballot{}) {
		return "no attempt"
	}
	return fmt.Sprintf("ballot %d of rank %d", (b.Num-1)&(1<<ballotBits-1)+1, b.Slot)
}

func who(id ID) string {
	if id.Inc > 1 {
		return fmt.Sprintf("rank %d (incarnation %d)", id.Slot, id.Inc)
	}
	return fmt.Sprintf("rank %d", id.Slot)
}

// peer is a member, or a process that no view has numbered.
func peer(id ID, n Nonce) string {
	if id.Inc == 0 {
		return newcomer(n)
	}
	return who(id)
}

func newcomer(n Nonce) string { return fmt.Sprintf("newcomer %x", n[:4]) }

func asRank(slot int) string {
	if slot < 0 {
		return ""
	}
	return fmt.Sprintf(" as rank %d", slot)
}

func ranks(s Set) string {
	if s.Empty() {
		return "nobody"
	}
	return slots.Ranks(s.Slots())
}

func groups(ids []uint64) string {
	if len(ids) == 0 {
		return "no group"
	}
	return some(ids, func(id uint64) string { return fmt.Sprintf("group %x", id) })
}

func votesFor(dead []ID) string {
	if len(dead) == 0 {
		return ""
	}
	return ", also for the dead " + some(dead, who)
}

func because(why string) string {
	if why == "" {
		return ""
	}
	return " (" + why + ")"
}

func and(s string) string {
	if s == "" {
		return ""
	}
	return "; " + s
}

// some joins what say says of the first items; "" is left out.
func some[T any](xs []T, say func(T) string) string {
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
