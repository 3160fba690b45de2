package fault

import (
	"fmt"
	"slices"
)

const (
	keptChanges     = 64   // how many view changes a member can miss and still catch up
	maxEarly        = 1024 // how many messages of later epochs are kept
	welcomingRanks  = 4    // how many members send a joiner its Welcome without being asked again
	changesInRecord = 4    // how many view changes a Board record keeps; a member cannot miss more while all its neighbours die

	largeAttach = 64 << 10 // a Welcome with more attached state than this is not repeated for every request
)

// viewChange is a chosen Value, with what it did to the view.
type viewChange struct {
	value      Value
	members    []Member // the members of the resulting view
	lost       Set
	gained     Set
	lostNonces []Nonce

	// These are for an admission, and are dropped once no joiner is starting any more.
	starting Set                       // the joiners that are still members, and have not been heard from as members
	attach   []byte                    // the state that the caller attached for the joiners
	welcomed map[welcomeKey]welcomeLog // for large Welcomes
}

// welcomeKey identifies a request for a Welcome. A joiner that knows of its admission asks members once more, for their groups.
type welcomeKey struct {
	rank  int
	knows bool
}

// welcomeLog records when a request was last answered, and how often.
type welcomeLog struct {
	at    Time
	times int
}

// started records that these ranks need no Welcome any more.
func (c *viewChange) started(ranks Set) {
	c.starting = c.starting.Minus(ranks)
	if none(c.starting) {
		c.attach, c.welcomed = nil, nil
	}
}

// newViewChange applies a value to a view. It also returns the members that leave the view, and those that enter it.
func newViewChange(old View, v Value) (c viewChange, lost, joined []Member) {
	c = viewChange{value: v, members: v.members(old)}
	for _, p := range old.Members {
		if findMember(c.members, p.ID) == nil {
			lost = append(lost, p)
			c.lostNonces = append(c.lostNonces, p.Nonce)
		}
	}
	for _, p := range c.members {
		if findMember(old.Members, p.ID) == nil {
			joined = append(joined, p)
		}
	}
	c.lost, c.gained = ranksOf(lost), ranksOf(joined)
	c.starting = c.gained
	return c, lost, joined
}

// members returns the members of the view that follows old.
func (v *Value) members(old View) []Member {
	members := make([]Member, 0, v.Stay.Len()+len(v.New))
	for _, p := range old.Members {
		if v.Stay.Has(p.Slot) {
			members = append(members, p)
		}
	}
	members = append(members, v.New...)
	sortByRank(members)
	return members
}

// viewLog is the log of recent view changes. It brings members that have missed a commit up to date, and tells joiners of their
// admission. It also keeps the messages of later epochs until this process has caught up itself.
type viewLog struct {
	*env
	detector *detector

	changes    []viewChange // consecutive, oldest first; the last one made the current view
	firstEpoch uint64       // the first epoch of this process; it knows no change that ended an earlier one
	caughtUp   map[ID]bool  // members that were sent their missing commits in this epoch

	early     []Received // messages of later epochs
	requested uint64     // the latest epoch whose commits this process has asked for
}

func newViewLog(e *env, d *detector) *viewLog {
	l := &viewLog{env: e, detector: d, firstEpoch: e.view.Epoch, caughtUp: map[ID]bool{}}
	if c := &e.cfg; c.Change.Epoch == e.view.Epoch && c.Change.Epoch > 0 { // a joiner knows the change that admitted it
		l.firstEpoch--
		l.changes = append(l.changes, viewChange{value: c.Change, members: e.view.Members, gained: c.Gained, starting: c.Gained, attach: c.Attach})
		l.onStarted(e.self)
	}
	return l
}

// append adds the change that created the current view.
func (l *viewLog) append(c viewChange) {
	for i := range l.changes {
		l.changes[i].started(c.lost)
	}
	l.changes = append(l.changes, c)
	l.changes = slices.Delete(l.changes, 0, max(len(l.changes)-keptChanges, 0))
	clear(l.caughtUp)
}

// onStarted records that a member runs the protocol. Every joiner begins with a catchUpRequest to all members.
func (l *viewLog) onStarted(id ID) {
	if c := l.admissionOf(id); c != nil {
		var rank Set
		rank.Add(id.Slot)
		c.started(rank)
	}
}

// admissionOf returns the change that admitted a member that is still starting, or nil.
func (l *viewLog) admissionOf(id ID) *viewChange {
	for i := range l.changes {
		if c := &l.changes[i]; id.Inc != 0 && c.starting.Has(id.Slot) && findMember(c.members, id) != nil {
			return c
		}
	}
	return nil
}

// recent returns the last changes for Record.Past.
func (l *viewLog) recent() (encoded [][]byte) {
	for _, c := range l.changes[max(0, len(l.changes)-changesInRecord):] {
		encoded = append(encoded, appendValue(nil, c.value))
	}
	return encoded
}

// evictionOf returns the change that removed a process from the view, or nil.
func (l *viewLog) evictionOf(n Nonce) *viewChange {
	for i := range l.changes {
		if slices.Contains(l.changes[i].lostNonces, n) {
			return &l.changes[i]
		}
	}
	return nil
}

// keepEarly keeps a message of a later epoch, and asks its sender for the missing commits.
func (l *viewLog) keepEarly(r Received, epoch uint64) {
	if len(l.early) < maxEarly {
		l.early = append(l.early, r)
	}
	request := catchUpRequest{l.header()}
	if l.member(r.From) != nil {
		l.send(r.From, request)
	} else {
		// The sender joined in a view that we have missed. It knows the change that admitted it, but no earlier one.
		l.emit(Send{Nonce: r.Nonce, Msg: request})
		if epoch > l.requested && epoch > l.view.Epoch+1 {
			l.detector.broadcast(request)
		}
	}
	l.requested = max(l.requested, epoch)
}

// takeEarly returns the messages that keepEarly has kept, and forgets them.
func (l *viewLog) takeEarly() []Received {
	early := l.early
	l.early = nil
	return early
}

// onGap handles a commit that is too far ahead to be installed. It asks the sender for the commits before it.
func (l *viewLog) onGap(from ID, epoch uint64) {
	if l.member(from) != nil && epoch > l.requested {
		l.requested = epoch
		l.send(from, catchUpRequest{l.header()})
	}
}

// catchUp sends the commits after the given epoch to a process that is still in that epoch. It does so only once per epoch, unless the
// process has asked for them.
func (l *viewLog) catchUp(to ID, epoch uint64, asked bool) {
	if to.Inc == 0 || to == l.self || epoch < l.firstEpoch || !asked && l.caughtUp[to] {
		return
	}
	l.caughtUp[to] = true
	if len(l.changes) == 0 || l.changes[0].value.Epoch > epoch+1 {
		l.send(to, evictionNotice{l.header(), epoch, fmt.Sprintf("rank %d is %d epochs behind, and the others no longer keep those views",
			to.Slot, l.view.Epoch-epoch)})
		return
	}
	for _, c := range l.changes {
		if c.value.Epoch <= epoch {
			continue
		}
		l.send(to, commit{c.value})
		if findMember(c.members, to) == nil {
			return // this change evicted the process, so it needs no later ones
		}
	}
}

// welcomeJoiners sends each joiner of the last change its Welcome, if this process is one of the few members that follow the joiner in rank
// order. A Welcome lists all members, so it would be costly if every member sent one. If these few die, the joiner asks another member.
func (l *viewLog) welcomeJoiners(joiners []Member) {
	c := &l.changes[len(l.changes)-1]
	stay := c.value.Stay
	for _, p := range joiners {
		rank := p.Slot
		for range min(welcomingRanks, stay.Len()) {
			rank = stay.Next(rank + 1)
			if rank < 0 {
				rank = stay.Next(0)
			}
			if rank == l.self.Slot {
				l.welcome(p, c, false)
			}
		}
	}
}

// welcomeAgain answers a member that still asks to join, because it has not received its Welcome. epoch is that of its request.
func (l *viewLog) welcomeAgain(p Member, epoch uint64) {
	if c := l.admissionOf(p.ID); c != nil {
		l.welcome(p, c, epoch >= c.value.Epoch)
	}
}

// mayWelcome reports whether a request is answered now, and records that. A joiner repeats its request much faster than a large Welcome
// arrives, so the copies would pile up on the link. The pause between two copies starts at HeartbeatLimit, and doubles.
func (l *viewLog) mayWelcome(c *viewChange, key welcomeKey) bool {
	if len(c.attach) <= largeAttach {
		return true
	}
	last := c.welcomed[key]
	if last.times > 0 && l.now-last.at < l.cfg.HeartbeatLimit<<min(last.times-1, 10) {
		return false
	}
	if c.welcomed == nil {
		c.welcomed = map[welcomeKey]welcomeLog{}
	}
	c.welcomed[key] = welcomeLog{l.now, last.times + 1}
	return true
}

// welcome builds the Welcome for a joiner, from the view that admitted it. The joiner learns later views as any other member does.
func (l *viewLog) welcome(p Member, c *viewChange, knows bool) {
	if !l.mayWelcome(c, welcomeKey{p.Slot, knows}) {
		return
	}
	v := &c.value
	w := Welcome{Self: p.ID, At: v.At, Attach: c.attach, Gained: c.gained, Change: *v}
	w.View = View{Epoch: v.Epoch, Size: v.Size, Capacity: l.view.Capacity, Members: c.members, Incs: l.incsAt(v.Epoch)}
	ranks := ranksOf(c.members)
	for _, cut := range v.Cuts {
		if cut.Slots.Has(p.Slot) && cut.Fail == "" {
			w.Groups = append(w.Groups, Group{ID: cut.Group, Slots: cut.Slots, Absent: cut.Absent, Active: cut.Slots.Minus(cut.Absent).And(ranks),
				Version: v.Epoch, Cut: cut.Seq})
		}
	}
	l.emit(Send{Nonce: p.Nonce, Msg: w})
}

// incsAt returns View.Incs as it was in an earlier epoch.
func (l *viewLog) incsAt(epoch uint64) []uint32 {
	incs := slices.Clone(l.view.Incs)
	for i := len(l.changes) - 1; i >= 0 && l.changes[i].value.Epoch > epoch; i-- {
		for _, rank := range l.changes[i].gained.Slots() {
			incs[rank]--
		}
	}
	for len(incs) > 0 && incs[len(incs)-1] == 0 {
		incs = incs[:len(incs)-1]
	}
	return incs
}
