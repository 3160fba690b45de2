package fault

import "slices"

// ballotBits is the number of low bits of Ballot.Num that count the ballots of one epoch. The higher bits hold the epoch, so a
// ballot also tells which view change it belongs to.
const ballotBits = 12

func ballotBase(epoch uint64) uint32 { return uint32(epoch) << ballotBits }

// Less orders the ballots of one epoch.
func (b Ballot) Less(o Ballot) bool {
	return b.Num < o.Num || b.Num == o.Num && b.Slot < o.Slot
}

// Void reports whether the ballot belongs to an epoch before the given one. Its view change is then complete.
func (b Ballot) Void(epoch uint64) bool {
	return int32((b.Num-1)>>ballotBits<<ballotBits-ballotBase(epoch)) < 0
}

// acceptor is this member's Paxos acceptor for the view that follows the current one. It differs from the textbook in two ways.
//
// It closes groups. Before it sends a promise, it has the driver stop all decisions in the groups that the ballot affects, so the
// progress in its promise is final. These groups stay closed until the next view is installed, even if a higher ballot does not need
// them, because the lower ballot's value may still be chosen.
//
// It votes as the proxy of dead members of its host. Every acceptor writes its state to the Board first, and reads the records of
// its neighbours afterwards. If two proxies vote for the same dead member, at least one therefore sees the other's vote.
//
// While it reads the Board, an acceptor may find that the next view has been chosen already. The methods that can do so return that
// value, and their caller must install it.
type acceptor struct {
	*env
	detector *detector
	groups   *groupTable
	log      *viewLog
	reporter *reporter

	promised Ballot // the highest ballot that this acceptor has promised; zero if there is none
	accepted Ballot // the highest ballot that it has accepted; zero if there is none
	value    Value  // the value of the ballot accepted

	named  Set          // the ranks that the promised ballot names as suspects or joiners
	admits bool         // the promised ballot has joiners
	causes map[ID]Cause // why each suspect is to be evicted; kept from all promised ballots, since a later one may propose an earlier one's value

	closed   []uint64    // the groups that were closed in this epoch
	closing  bool        // the driver has not yet answered the last Close effect
	progress []GroupDone // the driver's last answer to Close
}

func (a *acceptor) hasPromised() bool { return a.promised != Ballot{} }

// rejects reports whether this acceptor has promised a higher ballot. If so, it sends the proposer a nack.
func (a *acceptor) rejects(proposer ID, b Ballot) bool {
	if !b.Less(a.promised) {
		return false
	}
	a.send(proposer, nack{a.header(), b, a.promised})
	return true
}

// promise promises a ballot that is higher than any before, and closes the groups that it affects.
func (a *acceptor) promise(x prepare) (chosen *Value) {
	a.promised, a.admits = x.Ballot, len(x.Joiners) > 0
	a.writeBoard()
	a.named = ranksOf(x.Joiners)
	for _, s := range x.Suspects {
		a.named.Add(s.ID.Slot)
		a.causes[s.ID] = s.Kind
		if s.Kind == CauseDied {
			a.detector.onReportedDead(s.ID)
		}
	}
	// x.Groups may name groups that this process is not in. It closes those too, because their member on this host may be stopped.
	return a.closeGroups(a.groups.containing(slices.Clone(x.Groups), a.named))
}

// repeatPromise answers a prepare that was sent again.
func (a *acceptor) repeatPromise() (chosen *Value) {
	if a.closing {
		return nil
	}
	return a.sendPromise()
}

// closeGroups adds these groups to the closed ones. The promise is sent when the driver has answered.
func (a *acceptor) closeGroups(ids []uint64) (chosen *Value) {
	for _, id := range ids {
		if !slices.Contains(a.closed, id) && !a.groups.hasFailed(id) {
			a.closed = append(a.closed, id)
		}
	}
	if len(a.closed) == 0 {
		return a.sendPromise()
	}
	a.closing = true
	a.emit(Close{a.promised, slices.Clone(a.closed)})
	return nil
}

func (a *acceptor) onClosed(e Closed) (chosen *Value) {
	if !a.closing || e.Ballot != a.promised {
		return nil
	}
	a.closing, a.progress = false, e.Groups
	return a.sendPromise()
}

// onNewGroup closes a group that was created after our promise, if the promised ballot affects it. This happens before the group can
// decide any operation.
func (a *acceptor) onNewGroup(g *Group) (chosen *Value) {
	affected := slices.Contains(a.closed, g.ID) || !a.admits && !none(g.Slots.And(a.named))
	if !a.hasPromised() || g.Failed != "" || !affected {
		return nil
	}
	return a.closeGroups([]uint64{g.ID})
}

// onDeath sends this acceptor's vote again after a member has died. If that was a neighbour, the vote now counts for it too, by proxy.
func (a *acceptor) onDeath() (chosen *Value) {
	if !a.hasPromised() {
		return nil
	}
	if a.accepted == a.promised {
		a.sendAccepted()
		return nil
	}
	return a.repeatPromise()
}

// sendPromise sends the promise. It includes the highest ballot that any member of this host has accepted, and the progress of the closed
// groups.
//
// The promise is on the Board before the neighbours' records are read. So if a neighbour accepts a lower ballot just after that read, it
// sees the promise, and does not cast proxy votes for that ballot.
func (a *acceptor) sendPromise() (chosen *Value) {
	x := promise{header: a.header(), Ballot: a.promised, Accepted: a.accepted, Value: a.value, Gone: a.detector.deadNeighbours()}
	x.Dead = x.Gone
	for _, r := range a.readBoard() {
		if r.Epoch > a.view.Epoch {
			if v := a.nextValueIn(r); v != nil {
				return v
			}
			x.Dead = nil // this neighbour is in a later epoch and has overwritten its vote in ours, so no proxy vote is safe
			continue
		}
		if !x.Accepted.Less(r.Accepted) {
			continue
		}
		v, err := parseValue(r.Value)
		if err != nil {
			x.Dead = nil
			a.note("cannot decode the acceptor state of a process on this host: %v", err)
			continue
		}
		x.Accepted, x.Value = r.Accepted, v
	}
	x.Groups = a.groups.progress(a.progress)
	a.reporter.refresh()
	x.Reports = a.reporter.current()
	if proposer := a.at(int(a.promised.Slot)); proposer != nil {
		a.send(proposer.ID, x)
	}
	return nil
}

// nextValueIn returns the chosen value that ends the current epoch, if a neighbour's record shows that it has installed that value.
// Otherwise it returns nil.
func (a *acceptor) nextValueIn(r Record) *Value {
	for _, b := range r.Past {
		v, err := parseValue(b)
		if err == nil && v.Epoch == a.view.Epoch+1 {
			return &v
		}
	}
	return nil
}

// accept accepts the value of a ballot that is not below the promised one.
func (a *acceptor) accept(x accept) {
	a.promised, a.accepted, a.value = x.Ballot, x.Ballot, x.Value
	a.closing = false
	a.writeBoard()
	a.sendAccepted()
}

// sendAccepted tells the proposer that its value is accepted. The message also carries proxy votes for the dead members of this host. If a
// neighbour has promised a higher ballot, it may have used those votes already, so the proposer gets a nack instead and tries a higher
// ballot.
func (a *acceptor) sendAccepted() {
	dead := a.detector.deadNeighbours()
	var higher Ballot
	for _, r := range a.readBoard() {
		overtaken := a.accepted.Less(r.Promised)
		if overtaken || r.Epoch > a.view.Epoch {
			dead = nil
		}
		if overtaken && r.Epoch == a.view.Epoch && higher.Less(r.Promised) {
			higher = r.Promised
		}
	}
	proposer := a.at(int(a.accepted.Slot))
	if proposer == nil {
		return
	}
	a.send(proposer.ID, accepted{a.header(), a.accepted, dead})
	if higher != (Ballot{}) {
		a.send(proposer.ID, nack{a.header(), a.accepted, higher})
	}
}

// writeBoard publishes this acceptor's state for the other members of its host.
func (a *acceptor) writeBoard() {
	if a.cfg.Board == nil {
		return
	}
	r := Record{Epoch: a.view.Epoch, Promised: a.promised, Accepted: a.accepted, Past: a.log.recent()}
	if a.accepted != (Ballot{}) {
		r.Value = appendValue(nil, a.value)
	}
	a.cfg.Board.Publish(r)
}

// readBoard returns the records of the other members of this host, alive or dead, apart from those of earlier epochs.
func (a *acceptor) readBoard() (records []Record) {
	if a.cfg.Board == nil {
		return nil
	}
	for _, p := range a.view.Members {
		if p.Host != a.host || p.ID == a.self {
			continue
		}
		r, ok := a.cfg.Board.Read(p.ID)
		if ok && r.Epoch >= a.view.Epoch {
			records = append(records, r)
		}
	}
	return records
}

// causesOf returns Install.Causes for the lost members.
func (a *acceptor) causesOf(lost []Member) (causes []Cause) {
	for _, p := range lost {
		causes = append(causes, a.causes[p.ID])
	}
	return causes
}

// reopenUncut reopens those closed groups that the chosen value does not affect.
func (a *acceptor) reopenUncut(v *Value) {
	var uncut []uint64
	for _, id := range a.closed {
		if v.cutOf(id) == nil {
			uncut = append(uncut, id)
		}
	}
	if len(uncut) > 0 {
		a.emit(Reopen{a.promised, uncut})
	}
}

func (a *acceptor) newEpoch() {
	a.promised, a.accepted, a.value, a.admits = Ballot{}, Ballot{}, Value{}, false
	a.closed, a.closing, a.progress = nil, false, nil
	clear(a.causes)
}
