package fault

// header begins most messages between members. It has the epoch of the sender's view. A message of an older epoch is answered with
// the commits that its sender has missed. A message of a later epoch is kept until the receiver has caught up.
type header struct{ Epoch uint64 }

func (h header) epoch() uint64 { return h.Epoch }

// suspicion is a reason to evict a member.
type suspicion struct {
	ID         ID
	Kind       Cause
	Group, Seq uint64 // for CauseLate: the operation at which it has not arrived, as in Overdue
	Why        string
}

// cutRequest asks for a cut of a group although the world loses no member. If Why is set, the group fails permanently. If Departing is set,
// those ranks leave it. If neither is set, the group is an orphan (see groupTable.orphans).
type cutRequest struct {
	Group     uint64
	Why       string
	Departing Set
}

// report is one member's current evidence and requests. N numbers that member's reports, and a higher N replaces a lower one.
type report struct {
	From     ID
	N        uint32
	Silent   Set // the members that it does not hear
	Stalled  Set // the members in Silent whose heartbeats arrive, but no data
	Suspects []suspicion
	Fails    []cutRequest
}

// groupProgress is the progress of a closed group in a promise. It includes the group's ranks, which the proposer may not know.
type groupProgress struct {
	GroupDone
	Slots  Set
	Absent Set
	Order  uint32 // the group's position in the sender's list, from 1; 0: the sender is not in the group
}

type (
	catchUpRequest struct{ header } // asks a member in a later epoch for the commits that the sender has missed

	evictionNotice struct { // tells a process that it is no longer a member, when the commits that it missed are not available
		header
		At  uint64 // the epoch of the message that this notice answers
		Why string
	}

	prepare struct {
		header
		Ballot   Ballot
		Suspects []suspicion
		Groups   []uint64 // the groups to close, in addition to those that contain a suspect or a joiner
		Token    uint64   // in an admission: the number by which the leader identifies it
		At       uint64   // in an admission: the Boundary at which the joiners enter
		Joiners  []Member // in an admission: the joiners, with their ranks and incarnations
	}

	promise struct {
		header
		Ballot   Ballot
		Accepted Ballot // the highest ballot that any member of the sender's host has accepted
		Value    Value  // the value of Accepted
		Groups   []groupProgress
		Dead     []ID // the dead members of the sender's host for which it votes as a proxy
		Gone     []ID // all dead members of the sender's host, including those that it cannot vote for
		Reports  []report
	}

	nack struct {
		header
		Ballot   Ballot // the rejected ballot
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
		Dead   []ID // the dead members of the sender's host for which it votes as a proxy
	}

	keepAlive struct { // tells the members that the ballot is still running, so that none of them takes over
		header
		Ballot Ballot
	}

	commit struct{ Value Value }

	reportBatch struct {
		header
		Reports []report
	}

	livenessQuery struct { // asks whether a member is alive; a receiver on another host than that member relays it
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
		Without           Set // see Caller.Needs
	}

	waitReply struct {
		header
		Token, Group, Seq  uint64 // copied from the waitQuery that this answers
		Arrived, Owes      uint64 // in the asked group: the last operation at which the sender has arrived, and its first dispatch without a combine
		WaitGroup, WaitSeq uint64
		Missing            Set
		Over               bool // the operation that the sender waits in has timed out
		Held               bool // see Waiting.Held
		Concurrent         bool // see Waiting.Concurrent
		Waited             Time // see Waiting.Waited
		Caller             Caller
	}

	forwardedJoin struct { // a Join on its way to the leader
		header
		Member Member
	}

	holdRequest struct {
		header
		Token uint64
		In    Set // the ranks of the joiners
	}

	boundaryCount struct {
		header
		Token, Count uint64
		Passed       bool // the caller has left that Boundary
	}

	holdAt struct {
		header
		Token, At uint64
	}

	holdReady struct {
		header
		Token, At uint64
	}

	holdRefused struct { // the sender is not waiting in the Boundary, or knows that the joiners in Gone were evicted
		header
		Token uint64
		Gone  []Nonce
	}

	holdRelease struct { // the leader has abandoned the admission
		header
		Token uint64
	}

	// withdrawal takes back the silences in the sender's reports before number N, except for Silent.
	// It is valid in any epoch.
	withdrawal struct {
		N      uint32
		Silent Set
	}

	gaveUp struct { // the sender has ended without a quorum, and votes no more
		header
		Why string
	}
)

// Join is a joiner's request for admission. It may be sent to any member, and must be repeated until it is answered.
type Join struct {
	Member Member // Slot -1 asks for any free rank; Inc is ignored
	Epoch  uint64 // the joiner has links to all members of the view with this epoch
}

// Welcome tells a joiner that it is a member, and gives it everything that it needs for its Config. Several members may send one, and the
// joiner uses the first.
type Welcome struct {
	Self   ID
	View   View
	Groups []Group // the groups of its rank; each one starts after its Cut
	At     uint64  // the Boundary at which it enters
	Attach []byte  // the state that the sender's caller has attached
	Gained Set     // the ranks of all joiners of this admission
	Change Value   // the chosen value that created View; if the other members die, the joiner may be the only one that can pass it on
}

// Disowned returns the event that a driver passes in when a member refuses a connection because it has evicted this process. epoch is the
// current epoch of this process. The machine then ends with Evicted, or with Left if it was leaving.
func Disowned(by ID, epoch uint64, why string) Received {
	return Received{From: by, Msg: evictionNotice{header{epoch + 1}, epoch, why}}
}

// Refused tells a joiner that it cannot become a member, and why.
type Refused struct{ Reason string }

// Stale tells a joiner that the view has changed. The joiner must connect to these members and ask again.
type Stale struct{ View View }

// Accused returns the members that m proposes to evict, if m is a prepare. A joiner need not wait for answers from those.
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
func (withdrawal) msg()     {}
func (gaveUp) msg()         {}
func (Join) msg()           {}
func (Welcome) msg()        {}
func (Refused) msg()        {}
func (Stale) msg()          {}

func (Received) event()   {}
func (Died) event()       {}
func (Silent) event()     {}
func (Stalled) event()    {}
func (Faint) event()      {}
func (Carrying) event()   {}
func (Heard) event()      {}
func (Closed) event()     {}
func (Created) event()    {}
func (Dropped) event()    {}
func (Overdue) event()    {}
func (Waiting) event()    {}
func (Mismatched) event() {}
func (Abort) event()      {}
func (Depart) event()     {}
func (Leave) event()      {}
func (JoinAsk) event()    {}
func (Busy) event()       {}
func (Entered) event()    {}
func (Quiet) event()      {}
func (Witnessed) event()  {}
func (Tick) event()       {}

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
