package pg

import (
	"encoding/binary"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// Mode says what happens to the operations after the cut when a rank is lost.
type Mode uint8

// These are the modes.
const (
	Continue Mode = iota // the operations are repeated over the survivors; suitable for inference
	Raise                // the operations fail with the same RankLost on all survivors, and the next call continues; suitable for training
)

func (m Mode) String() string {
	if m == Raise {
		return "raise"
	}
	return "continue"
}

// Options configures a group. All members must pass the same values, except for Timeout. A zero field means its default.
//
// The largest Timeout of the members applies, because torch sets it for each process. With the smallest, one rank could evict another whose
// program allows it more time.
type Options struct {
	Mode         Mode
	Timeout      time.Duration // how late a rank may be for an operation (default 30 s)
	SlotBytes    int           // size of one staging buffer (default 1 MiB in the world, 256 KiB in subgroups)
	Depth        int           // how many operations may move data at once (default 4)
	Pairs        bool          // allows StartPair; each staging buffer then has two halves
	ManualResume bool          // in Raise mode, operations keep failing after a loss until Resume is called

	// KeepMessages lets sends and receives between living ranks of a Raise group outlast the loss of another rank, as they do in a Continue
	// group. A send or receive that is blocked at the time of the loss reports it once, and transfers nothing. Without KeepMessages all
	// messages fail until the group has resumed, and those not received by then are dropped. See also DiscardMessages.
	KeepMessages bool

	// Plan forces an algorithm for every operation that it supports. The default is the cheapest by measured costs (see `serry plan`).
	// AnyOrder allows algorithms that sum in another order than the fixed tree. All ranks still get the same bits, but those then depend
	// on hosts and costs. A subgroup inherits the world's Plan if it has none, and the world's AnyOrder.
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

// shape returns the layout of the shared memory of a group with size ranks.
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
