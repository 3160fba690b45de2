package pg

import (
	"encoding/binary"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// Mode says what a loss does to the operations after the cut.
type Mode uint8

// The modes.
const (
	Continue Mode = iota // they are redone over the survivors (inference)
	Raise                // they fail with RankLost, alike on all; the call after that resumes (training)
)

func (m Mode) String() string {
	if m == Raise {
		return "raise"
	}
	return "continue"
}

// Options of a group, equal on all its members except for Timeout. The zero value of a field means its default.
type Options struct {
	Mode         Mode
	Timeout      time.Duration // deadline of an operation (default 30 s): how late a rank may be; the largest of the members counts
	SlotBytes    int           // shared memory for one contribution (default 1 MiB in the world, 256 KiB in others)
	Depth        int           // operations that may have bytes in flight (default 4)
	Pairs        bool          // the group runs dispatch and combine: its slots have two halves
	ManualResume bool          // Raise: go on only after Resume

	// KeepMessages lets sends and receives between living ranks of a Raise group outlast the loss of another rank, as they do in
	// a Continue group. A call that is blocked then reports the loss once, and transfers nothing. Without KeepMessages all
	// messages fail until the group has resumed, and those not received by then are dropped. See also DiscardMessages.
	KeepMessages bool

	// Plan is the algorithm for every operation that it can do (default: the cheapest by measured costs; see `serry plan`).
	// AnyOrder allows those that sum in another order than the fixed tree: all ranks still get the same bits, but these depend on
	// hosts and costs. A group without a Plan has the world's, and AnyOrder if the world has it.
	Plan     plan.ID
	AnyOrder bool
}

func (o Options) withDefaults(slotBytes int) Options {
	if o.Timeout <= 0 {
		o.Timeout = 30 * time.Second
	}
	if o.SlotBytes <= 0 {
		o.SlotBytes = slotBytes
	}
	o.SlotBytes = (max(o.SlotBytes, 4096) + 8191) &^ 8191
	if o.Depth <= 0 {
		o.Depth = 4
	}
	return o
}

func (o Options) lanes() int {
	if o.Pairs {
		return 2
	}
	return 1
}

// shape is that of a group of size ranks.
func (o Options) shape(size int) collectives.Shape {
	return collectives.Shape{Size: size, SlotBytes: o.committedSlotBytes(size), Depth: o.Depth, Lanes: o.lanes()}
}

// optionsBytes is the size of encoded Options: mode (1), pairs (1), manual (1), timeout (8), slot bytes (8), depth (4),
// plan (1), any order (1), keep messages (1).
const optionsBytes = bootstrap.OptionsBytes

func (o *Options) encode(b []byte) []byte {
	le := binary.LittleEndian
	b = append(b, byte(o.Mode), bit(o.Pairs), bit(o.ManualResume))
	b = le.AppendUint64(b, uint64(o.Timeout))
	b = le.AppendUint64(b, uint64(o.SlotBytes))
	return append(le.AppendUint32(b, uint32(o.Depth)), byte(o.Plan), bit(o.AnyOrder), bit(o.KeepMessages))
}

func (o *Options) decode(b []byte) {
	le := binary.LittleEndian
	*o = Options{
		Mode: Mode(b[0]), Pairs: b[1] == 1, ManualResume: b[2] == 1,
		Timeout: time.Duration(le.Uint64(b[3:])), SlotBytes: int(le.Uint64(b[11:])), Depth: int(le.Uint32(b[19:])),
		Plan: plan.ID(b[23]), AnyOrder: b[24] == 1, KeepMessages: b[25] == 1,
	}
}

// shared returns the options that have to be equal on all members.
func (o Options) shared() Options {
	o.Timeout = 0
	return o
}

func bit(b bool) byte {
	if b {
		return 1
	}
	return 0
}
