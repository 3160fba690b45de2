package fault

// The messages between machines. Each carries the epoch of its sender's view; what is of an older epoch is answered with
// the commits that its sender missed, what is of a newer one is held until the view is learned.

type header struct{ Epoch uint64 }

func (h header) epoch() uint64 { return h.Epoch }

// suspicion is evidence that a member should be dropped.
type suspicion struct {
	ID         ID
	Kind       Cause
	Group, Seq uint64 // CauseLate: the operation, or the half of it, at which it has not arrived (see Overdue)
	Why        string
}

// failing asks for a cut of a group although the world loses nobody: it fails for good, or (Why empty) members depart from it, or
// it missed the cut that it should have had, because no member that promised knew it.
type cutRequest struct {
	Group     uint64
	Why       string
	Departing Set
}

// report is what one member knows against others. N grows, the last one counts.
type report struct {
	From     ID
	N        uint32
	Silent   Set
	Stalled  Set // those of Silent whose heartbeats arrive, but no data
	Suspects []suspicion
	Fails    []cutRequest
}

// held is the state of a closed group, with its slots, for a coordinator that does not know it.
type groupProgress struct {
	GroupDone
	Slots  Set
	Absent Set
	Order  uint32 // its place among the groups of who reports
}

type (
	catchUpRequest struct{ header } // "I am in this view": answered by whoever knows a later one

	evictionNotice struct { // the answer to who is too far behind to be told
		header
		At  uint64 // the epoch that it was in when it sent what this answers
		Why string
	}

	prepare struct {
		header
		Ballot   Ballot
		Suspects []suspicion
		Groups   []uint64 // to close besides those that have a suspect as member
		Token    uint64   // growth
		At       uint64   // growth: the Boundary
		Joiners  []Member // growth: numbered
	}

	promise struct {
		header
		Ballot   Ballot
		Accepted Ballot // the highest of all records on its host
		Value    Value  // if Accepted is not zero
		Groups   []groupProgress
		Dead     []ID // members of its host that it votes for
		Gone     []ID // members of its host that are dead, voted for or not
		Reports  []report
	}

	nack struct {
		header
		Ballot   Ballot // refused
		Promised Ballot
	}

	accept struct {
		header
		Ballot Ballot
		Value  Value
	}

	accepted struct {
		header
		Ballot Ballot
		Dead   []ID // members of its host that it votes for
	}

	keepAlive struct { // the coordinator works, it only waits
		header
		Ballot Ballot
	}

	commit struct{ Value Value }

	reportBatch struct {
		header
		Reports []report
	}

	livenessQuery struct { // does this member live? Its host knows; others ask it, and pass its answer on
		header
		ID ID
	}

	livenessReply struct {
		header
		ID   ID
		Dead bool
	}

	waitQuery struct {
		header
		Token, Group, Seq uint64
	}

	waitReply struct {
		header
		Token, Group, Seq  uint64 // as asked
		Arrived, Owes      uint64 // in that group (see Waiting)
		WaitGroup, WaitSeq uint64
		Missing            Set
		Over               bool // the deadline of what it waits for is over
		Held               bool // stands in a Boundary, where a growth or a change keeps it
		Concurrent         bool // see Waiting
		Waited             Time // see Waiting
	}

	forwardedJoin struct { // a Join, passed on to the coordinator
		header
		Member Member
	}

	holdRequest struct {
		header
		Token uint64
		In    Set // where the newcomers want to enter
	}

	boundaryCount struct {
		header
		Token, Count uint64
	}

	holdAt struct {
		header
		Token, At uint64
	}

	holdReady struct {
		header
		Token, At uint64
	}

	holdRefused struct { // a member does not stand in that Boundary any more, or knows joiners that were dropped
		header
		Token uint64
		Gone  []Nonce
	}

	holdRelease struct { // the coordinator gives up, for now
		header
		Token uint64
	}

	gaveUp struct { // the machine of who sends this is over: it votes no more
		header
		Why string
	}
)

// Join is a joiner's request, sent to any member: it is what JoinAsk is as an event.
type Join struct {
	Member Member // Slot -1: any free one; Inc is ignored
	Epoch  uint64 // of the view whose members it is linked to
}

// Welcome tells a joiner that it is a member. A few members send one, and each that is asked; the first counts. Its host
// makes a Machine with Config.Self = Self, View and Groups.
type Welcome struct {
	Self   ID
	View   View
	Groups []Group // of its slot, as the view's cuts list them; Cut is the last sequence that is completed
	At     uint64  // the Boundary at which it enters
	Attach []byte  // what the member that sends this attached for it
	Gained Set     // slots of those who enter there, this one too
	Change Value   // that made View: who missed it may have nobody else to hear it from
}

// Disowned is what a member says by refusing a link to a process that it has dropped since epoch: who was leaving has left.
func Disowned(by ID, epoch uint64, why string) Received {
	return Received{From: by, Msg: evictionNotice{header{epoch + 1}, epoch, why}}
}

// Refused tells a joiner that it cannot become a member, and why.
type Refused struct{ Reason string }

// Stale tells a joiner that the members are others by now: it links to them and asks again.
type Stale struct{ View View }

// Accused lists whom the sender of m is about to drop, while it waits for the word of all others.
func Accused(m Msg) (ids []ID) {
	if p, ok := m.(prepare); ok {
		for _, s := range p.Suspects {
			ids = append(ids, s.ID)
		}
	}
	return ids
}

func (catchUpRequest) msg() {}
func (evictionNotice) msg() {}
func (prepare) msg()        {}
func (promise) msg()        {}
func (nack) msg()           {}
func (accept) msg()         {}
func (accepted) msg()       {}
func (keepAlive) msg()      {}
func (commit) msg()         {}
func (reportBatch) msg()    {}
func (livenessQuery) msg()  {}
func (livenessReply) msg()  {}
func (waitQuery) msg()      {}
func (waitReply) msg()      {}
func (forwardedJoin) msg()  {}
func (holdRequest) msg()    {}
func (boundaryCount) msg()  {}
func (holdAt) msg()         {}
func (holdReady) msg()      {}
func (holdRefused) msg()    {}
func (holdRelease) msg()    {}
func (gaveUp) msg()         {}
func (Join) msg()           {}
func (Welcome) msg()        {}
func (Refused) msg()        {}
func (Stale) msg()          {}

func (Received) event()  {}
func (Died) event()      {}
func (Silent) event()    {}
func (Stalled) event()   {}
func (Faint) event()     {}
func (Carrying) event()  {}
func (Heard) event()     {}
func (Closed) event()    {}
func (Created) event()   {}
func (Dropped) event()   {}
func (Overdue) event()   {}
func (Waiting) event()   {}
func (Abort) event()     {}
func (Depart) event()    {}
func (Leave) event()     {}
func (JoinAsk) event()   {}
func (Entered) event()   {}
func (Quiet) event()     {}
func (Witnessed) event() {}
func (Tick) event()      {}

func (Send) effect()       {}
func (Close) effect()      {}
func (Reopen) effect()     {}
func (Install) effect()    {}
func (Timer) effect()      {}
func (AskWaiting) effect() {}
func (AskWitness) effect() {}
func (Hold) effect()       {}
func (Release) effect()    {}
func (Evicted) effect()    {}
func (NoQuorum) effect()   {}
func (Left) effect()       {}
func (Note) effect()       {}
