package fault

import "time"

// Time is a reading of the driver's monotonic clock. Readings of different processes are never compared.
type Time = time.Duration

// ID identifies a member: its rank, and its incarnation, which counts the processes that have held that rank, from 1.
type ID struct {
	Slot int
	Inc  uint32
}

// Nonce is 128 random bits that identify a process, also before it has an ID.
type Nonce [16]byte

// Member is a process in a view.
type Member struct {
	ID
	Nonce Nonce
	Host  uint64 // equal for processes that share memory for the Board, and whose deaths one kernel reports
	Addr  []byte // the address for package mesh; the machine does not interpret it
}

// View is an agreed set of members. The first view of a world has epoch 1.
type View struct {
	Epoch    uint64
	Size     int      // the number of ranks, including vacant ones; it grows only in an admission
	Capacity int      // the largest Size that the world may reach
	Members  []Member // sorted by rank
	Incs     []uint32 // by rank: the highest incarnation so far, also for vacant ranks; a missing entry means 0
}

// Group is the membership state of a group. All ranks in it are ranks of the world.
type Group struct {
	ID      uint64 // equal on all members, and never reused; the group of all ranks has ID 1
	Slots   Set    // the ranks that the group was created with, including vacant ones
	Absent  Set    // the ranks whose member has left this group but not the world; a replacement for such a rank belongs to the group again
	Active  Set    // the ranks of Slots that have a member and are not Absent
	Version uint64 // the epoch in which the group's last cut was made
	Cut     uint64 // the last cut: operations up to this sequence number belong to earlier epochs
	Failed  string // if not empty, the group has failed permanently on all members, for this reason

	floor     uint64 // the cut of the last admission; no later cut is lower, because the joiners started there
	departing Set    // the active ranks that want to leave the group, and for which this process therefore requests a cut
}

// present returns the group's ranks that are not Absent. They may be vacant.
func (g *Group) present() Set { return g.Slots.Minus(g.Absent) }

// Done is the progress of a live member in a group. It may have returned successfully from every operation up to Seq, and from no
// later one. The driver reads it from shared memory after it has closed the group.
type Done struct {
	Slot int
	Seq  uint64
}

// Ballot numbers the attempts to choose one view. Ballots are ordered by Num, and then by Slot, the rank of the proposer.
type Ballot struct {
	Num  uint32
	Slot uint16
}

// Value is the change from one view to the next, as a ballot proposes it.
type Value struct {
	Epoch uint64
	Stay  Set      // the ranks of the old view whose members stay
	New   []Member // the joiners
	Size  int
	Cuts  []Cut  // one for each group that loses or gains a member, or fails
	At    uint64 // in an admission, the Boundary at which the joiners enter; otherwise 0
	Why   string // describes for users who is evicted or admitted, and why
}

// Cut is the point at which a group switches to the members of the next view.
type Cut struct {
	Group  uint64
	Seq    uint64 // operations up to this sequence number complete with the old members, and later ones with the new
	Fail   string // if not empty, the group fails permanently for this reason, such as a deadlock, mismatch or abort
	Slots  Set    // a copy of Group.Slots, from which joiners learn the group's ranks
	Absent Set    // Group.Absent after the cut
}

// Cause is the reason for which a member is suspected or evicted.
type Cause uint8

// These are the causes. If a member is suspected for several, the first one in this list is reported.
const (
	CauseDied      Cause = 1 + iota // its host has reported its death
	CauseSilent                     // it sends no heartbeats, and no member on its host responds either
	CauseLink                       // it is alive, but lacks a working link to another member
	CauseSlow                       // it did not answer a prepare within HeartbeatLimit, and no member on its host reported its progress
	CauseLate                       // it did not arrive at an operation within the timeout
	CauseReplaced                   // a joiner has asked to take over its rank
	CauseLeft                       // it has asked to leave
	CauseAbort                      // it has aborted the world
	CauseProbation                  // it has caused a mismatch or deadlock while on probation
	CauseOutOfStep                  // it is at another place in its program than most ranks of a step of experts
	causeEnd
)

// Record is a member's acceptor state, as the other members of its host read it from shared memory, also after its death.
type Record struct {
	Epoch    uint64 // the member's current epoch; the ballots below are for the view that follows it
	Promised Ballot
	Accepted Ballot // zero if the member has accepted no ballot
	Value    []byte // encoded Value, if Accepted is not zero
	// Past holds the encoded Values of the last view changes, oldest first. The last one began Epoch. A member that has missed a
	// commit can learn it here, even if all members that knew it are dead.
	Past [][]byte
}

// Board holds the acceptor states of one host's members in shared memory, so that a live member can vote for a dead one.
// Publish replaces the record of this process. Read returns the last record of a member, and false if it has published none.
// All calls must be sequentially consistent, also between processes.
type Board interface {
	Publish(Record)
	Read(ID) (Record, bool)
}

// Config is the initial state and the settings of a Machine.
type Config struct {
	Self   ID
	View   View    // the initial view, which must contain Self
	Groups []Group // the groups of this rank; the world's group is added if it is missing
	Change Value   // for a joiner: Welcome.Change
	Gained Set     // for a joiner: Welcome.Gained
	Attach []byte  // for a joiner: Welcome.Attach; it passes that on to other joiners that have missed their Welcome
	Board  Board   // may be nil if this process is alone on its host

	// Witness makes the world's witness break a tie between two halves, instead of the lowest rank. It must be equal on all members,
	// or both halves may continue.
	Witness bool

	// Stateless means that the job loses nothing by starting a new world. A member without a quorum then stops waiting for a silent member
	// as soon as a joiner asks for that member's rank.
	Stateless bool

	HeartbeatLimit time.Duration // the time unit of failure detection, which should equal the driver's limit for Silent (default 1 s)
	BallotTimeout  time.Duration // the expected time of a round trip; it paces a leader's further ballots (default 20 ms)
	AskTimeout     time.Duration // after an Overdue, how long a member of this host may take to reply (default half of HeartbeatLimit, from 200 to 500 ms)
	WitnessLimit   time.Duration // how long the witness may take to answer one question (default 3/8 of HeartbeatLimit)
	// a member without a quorum ends with NoQuorum after this time, or when an operation times out (default 3/8 of HeartbeatLimit)
	QuorumTimeout time.Duration
}

// Event is an input of a Machine: one of the types below.
type Event interface{ event() }

type (
	// Received is a message from another process. For a joiner, From.Inc is 0 and Nonce identifies it.
	Received struct {
		From  ID
		Nonce Nonce
		Msg   Msg
	}
	// Died reports that a member has exited. For a member of this host, the driver may report that only if the kernel has proved it.
	Died struct{ ID ID }
	// Silent reports that nothing has arrived from a member of another host for HeartbeatLimit.
	Silent struct{ ID ID }
	// Stalled is like Silent, for a member whose heartbeats still arrive although its link delivers no data.
	Stalled struct{ ID ID }
	// Faint is sent just before a Silent event. It names the members whose heartbeats have recently paused for at least half of
	// HeartbeatLimit, which hints at an outage of the network.
	Faint struct{ Slots Set }
	// Heard reports that a member that was Silent or Stalled responds again.
	Heard struct{ ID ID }
	// Carrying reports that the link to a member is busy or delayed, so that a question or its answer may be queued. It is needed
	// only while Machine.AwaitsAnswers is true.
	Carrying struct{ ID ID }
	// Closed answers Close, with the progress of this host's live members in each of the groups.
	Closed struct {
		Ballot Ballot
		Groups []GroupDone
	}
	// Created reports a new subgroup. Epoch is the epoch in which the operation that created it completed. The machine applies the cuts of
	// all later epochs to the group.
	Created struct {
		Group Group
		Epoch uint64
	}
	// Dropped reports that this process no longer uses a group, which has failed or was closed.
	Dropped struct{ Group uint64 }
	// Overdue reports that an operation has timed out here, and that the ranks in Missing have not arrived at it. The driver repeats the
	// event until they arrive. Dispatch and combine are the two halves of one operation, so Seq is encoded by waitfor.Half.
	Overdue struct {
		Group, Seq uint64
		Missing    Set
	}
	// Waiting answers AskWaiting. Group, Seq and Missing describe the operation that the caller is waiting in, as in Overdue. Group is
	// 0 if it is not waiting.
	Waiting struct {
		Token      uint64
		Group, Seq uint64
		Missing    Set
		Arrived    uint64 // the last operation of AskWaiting.Group at which this process has arrived
		Owes       uint64 // the first operation of that group that this process has dispatched but not combined; 0: none
		Held       bool   // the caller is held in a Boundary for an admission
		Concurrent bool   // another thread has used AskWaiting.Group since the caller began to wait
		Waited     Time   // the total time that callers have spent waiting for other ranks
		Caller     Caller // a driver that leaves this zero puts no joiner on probation
	}
	// Mismatched reports that the call of this process for an operation differs from that of Peer, which is this
	// process itself if no other is known. It fails the group, also the world's, unless a joiner on probation is at
	// fault. The driver repeats it in each epoch until a cut undoes the operation. If Seq is that of a receive, the
	// driver has found that Peer is on probation and at fault.
	Mismatched struct {
		Group, Seq uint64 // as in Overdue
		Peer       ID
		Reason     string
		Timeout    Time  // the operation's timeout
		Cause      Cause // CauseProbation or CauseOutOfStep if the driver has found that Peer is at fault
	}
	// Abort fails a subgroup permanently on all members. For the world's group, it asks for the eviction of this process instead.
	Abort struct {
		Group  uint64
		Reason string
	}
	// Depart takes members out of a subgroup; they stay in the world. Each of them must have stopped using the group, and the other
	// members must have completed every operation that it has returned from. A machine forgets a group from which its own process
	// has departed.
	Depart struct {
		Group uint64
		Slots Set
	}
	// Leave asks for this process to be removed from the view. All operations that it has issued must be complete.
	Leave struct{}
	// JoinAsk is a joiner's request for admission. It has the same meaning as the message Join.
	JoinAsk struct {
		Member Member // Slot -1 asks for any free rank; Inc is ignored
		Epoch  uint64 // the joiner has links to all members of the view with this epoch
	}
	// Entered reports that the caller has entered Boundary number Count.
	Entered struct{ Count uint64 }
	// Busy reports that the caller has passed Boundary number Count, because it had steps in flight there.
	Busy struct{ Count uint64 }
	// Quiet reports that the caller is waiting in Boundary number Count, with all of its operations complete. Attach is its state for the
	// joiners. Count 0 reports that the caller has left the Boundary. The admission then fails, unless this member has already promised its
	// ballot.
	Quiet struct {
		Count  uint64
		Attach []byte
		Groups []GroupDone
	}
	// Witnessed answers AskWitness. It has the current contents of the witness's register, whether or not the compare-and-set succeeded, or
	// else an error. Held is empty if the witness has no record of this world. An answer may be late, repeated or lost.
	Witnessed struct {
		Held []byte
		Err  string
	}
	// Tick reports that time has passed. It is due at the time of the last Timer effect, and harmless at any other time.
	Tick struct{}
)

// Caller is the part of a Waiting event from which the members tell who is at fault for a mismatch or deadlock.
type Caller struct {
	Admitted uint64 // while this process is on probation, the epoch of its admission; otherwise 0
	Threads  bool   // the program has at some time made a call while another one was waiting
	Frames   uint64 // changes whenever a frame of a send arrives

	Call   string // describes the call for the operation in AskWaiting; empty if it has not been made
	Digest uint64 // equal for calls that match

	WaitCall string // describes the call that the caller waits in
	Ending   bool   // that wait ends before the group's timeout, even if no rank arrives
	AnyOf    Set    // if it is a receive from any rank: the ranks that could end it
	Boundary uint64 // the Boundary in which the caller is held until all members have reached it, or 0

	WaitDigest uint64 // the Digest of WaitCall, if that is a collective

	Step  Set    // if the caller waits in a step of experts: the members of its group
	Place uint64 // if Call is a dispatch: equal for dispatches at the same place of the program
	Needs bool   // the ranks of AskWaiting.Without must stay, as when they are an expert's last holders
}

// GroupDone is the progress of a closed group on this host.
type GroupDone struct {
	Group  uint64
	Done   []Done // for each live member of the group on this host, including this process
	Issued uint64 // the last operation that this process has issued
	Owes   uint64 // the first operation that this process has dispatched but not combined; 0: none
}

// Effect is an output of a Machine: one of the types below. The driver carries effects out in the order in which they are returned.
type Effect interface{ effect() }

type (
	// Send sends a message. For a joiner, To.Inc is 0 and Nonce identifies it. Messages to one process must stay in order, and may
	// be lost only if one of the two processes ends.
	Send struct {
		To    ID
		Nonce Nonce
		Msg   Msg
	}
	// Close stops these groups from deciding operations on this host. The driver closes their control words, and then calls Step with
	// Closed at once.
	Close struct {
		Ballot Ballot
		Groups []uint64
	}
	// Reopen undoes a Close for groups that the view change has not affected. They continue where they stopped.
	Reopen struct {
		Ballot Ballot
		Groups []uint64
	}
	// Install announces the next view. For each cut, the driver completes the operations up to it with the old members, and repeats
	// or fails the later ones. It reopens the group in the new epoch.
	Install struct {
		View   View
		Cuts   []Cut
		Lost   []Member // the members of the old view that are not in the new one
		Causes []Cause  // why each member in Lost was evicted; 0 if this process promised no ballot that named that member
		Joined []Member
		At     uint64 // the Boundary of an admission, as in Value.At
		Why    string // the description of the change, as in Value.Why
	}
	// Timer requests a Tick at this time, in place of any earlier request. 0 requests none.
	Timer struct{ At Time }
	// AskWaiting asks the driver what the caller is waiting for, and how far this process has come in Group. The driver answers with a
	// Waiting event that has the same token.
	AskWaiting struct {
		Token uint64
		Group uint64
		Seq   uint64 // the operation of Group that Caller.Call is to describe

		Without Set // see Caller.Needs
	}
	// AskWitness requests a compare-and-set of the witness's register: it becomes New if it equals Old. The driver does that in the
	// background, and answers with Witnessed. It need not answer after Within, since the machine repeats its request.
	AskWitness struct {
		Old, New []byte
		Within   Time
	}
	// Hold stops the caller in Boundary number Count, or in its next one if Count is 0, until Release or Install. In has the ranks of
	// the joiners. The driver answers with Entered. It must read that count only after the hold is in force, or the members could
	// wait in a Boundary that this caller has already passed.
	Hold struct {
		Count uint64
		In    Set
	}
	// Release ends a Hold without an admission.
	Release struct{}
	// Evicted announces that the other members have continued without this process. The machine has ended.
	Evicted struct {
		Epoch uint64
		Why   string
	}
	// NoQuorum announces that too few members could be reached for too long. The machine has ended.
	NoQuorum struct{ Why string }
	// Left announces that a Leave is complete. Last is true if the world has no members left. The machine has ended.
	Left struct{ Last bool }
	// Note is a line for the debug log.
	Note struct{ Text string }
)

// Msg is a message between machines. AppendMsg encodes it, and ParseMsg decodes it.
type Msg interface{ msg() }
