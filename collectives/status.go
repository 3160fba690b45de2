package collectives

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/slots"
)

// An area begins near the end of a page (see alloc). The rest of that page is the status page, in which a rank records what it is doing in
// the group. `serry status` reads it from outside, even if the process is stopped, hung or dead. No rank reads another's status page, and
// no decision depends on it. Its stores therefore bypass Memory, where they would only add steps to a simulation.
//
//	0     epoch of the version (8), 0 while it is written; 8 its cut: later operations belong to it; 16: failed permanently (8)
//	128   world ranks of the group (a Set)       256   the active ones (a Set)
//	512   the operation of a long wait: sequence (8), 0 for none; 520 its start, by the process's clock (8)
//	528   its phase: 1 for a combine, else 0 (8)
//	640   the ranks that it waits for (a Set)
//	768   the oldest Send or Recv that waits: sequence (8; see package waitfor), 0 for none; 776 world rank, or slots.Max for
//	      any rank; 784 the start of the wait
//	896   the first operation that it has dispatched and not combined (8), 0 for none
//	904   the first published operation for which the peers need a further call from the program (8), 0 for none
const (
	statusBytes      = pageBytes - areaHeader
	statusRanks      = 128
	statusActive     = 256
	statusWait       = 512
	statusWaitFor    = 640
	statusMessage    = 768
	statusUncombined = 896
	statusWithheld   = 904
	statusEnd        = 912
)

// statusPage is the memory of a status page. Each of its three records has one writer. The event loop writes the version, the driver writes
// its wait in a collective, and the holder of the mailbox's lock (package p2p) writes the wait in a send or receive.
type statusPage []byte

func (s statusPage) word(off int) *atomic.Uint64 { return host.Word64(s, off) }

func (s statusPage) set(off int, x *slots.Set) {
	for i, w := range x {
		s.word(off + 8*i).Store(w)
	}
}

func (s statusPage) version(v *Version, all []int) {
	s.word(0).Store(0)
	group := slots.Of(all...)
	s.set(statusRanks, &group)
	s.set(statusActive, &v.Active)
	s.word(8).Store(v.From)
	failed := uint64(0)
	if v.Fail != "" {
		failed = 1
	}
	s.word(16).Store(failed)
	s.word(0).Store(v.Epoch)
}

// Hide redirects later status updates to private memory, because the area may soon belong to another group. It must be called before
// Release, while the caller drives the group and holds the lock of its mailbox.
func (c *Comm) Hide() { c.status = make(statusPage, statusBytes) }

// Owe records the first operation that this rank has dispatched but not combined, or 0 for none.
func (c *Comm) Owe(seq uint64) { c.status.word(statusUncombined).Store(seq) }

// Owes returns the value last passed to Owe.
func (c *Comm) Owes() uint64 { return c.status.word(statusUncombined).Load() }

// Withhold records the first operation that this rank has published, but for which the peers need a further
// call from its program, or 0 for none. The rank has not arrived at that operation, nor at later ones.
func (c *Comm) Withhold(seq uint64) { c.status.word(statusWithheld).Store(seq) }

// ShowWait records for Look that the caller has been waiting for the missing ranks in an operation since the given time. A seq of 0 clears
// the record.
func (c *Comm) ShowWait(seq uint64, phase uint8, since time.Duration, missing slots.Set) {
	w := c.status.word(statusWait)
	w.Store(0)
	if seq != 0 {
		c.status.word(statusWait + 8).Store(uint64(since))
		c.status.word(statusWait + 16).Store(uint64(phase))
		c.status.set(statusWaitFor, &missing)
		w.Store(seq)
	}
}

// ShowMessage records for Look that a Send or Recv has been waiting for a rank, or for any if rank is -1, since the given time. A seq of 0
// clears the record.
func (c *Comm) ShowMessage(seq uint64, rank int, since time.Duration) {
	c.status.word(statusMessage).Store(0)
	if seq != 0 {
		worldRank := slots.Max
		if rank >= 0 {
			worldRank = c.cfg.Slots[rank]
		}
		c.status.word(statusMessage + 8).Store(uint64(worldRank))
		c.status.word(statusMessage + 16).Store(uint64(since))
		c.status.word(statusMessage).Store(seq)
	}
}

// Seen is one rank's status in one group, as Look reads it.
type Seen struct {
	Group           uint64
	Epoch, From     uint64 // the epoch of the rank's current version, and the cut at which that version began
	Failed          bool   // the group has failed permanently
	Slots, Active   slots.Set
	Entered, Done   uint64 // the last operations at which it has arrived, and from which it has returned
	Owes            uint64 // the first operation that it has dispatched but not combined, or 0
	Kind            Kind   // the kind of operation Entered; 0 if unknown
	Bytes           uint64 // the size of the rank's contribution to operation Entered
	Waits, Messages Wait   // its waits in a collective and in a send or receive; Seq is 0 if there is none
}

// Wait describes what a rank is waiting for.
type Wait struct {
	Seq   uint64
	Phase uint8 // 0, or 1 in the combine of a pair
	For   slots.Set
	Since time.Duration // when the wait began, on the waiting process's clock
}

// Look reads the status of all groups in an arena of the given size. The arena's process may be in any state, so each offset is read once
// and checked, and values that change meanwhile are read again.
func Look(arena io.ReaderAt, size int64) (out []Seen, err error) {
	dir := make([]byte, dirBytes)
	if _, err := arena.ReadAt(dir, 0); err != nil {
		return nil, fmt.Errorf("the directory of its groups: %w", err)
	}
	for i := range dirEntries {
		e := dir[i*entryBytes:]
		group, off, dls := le.Uint64(e), le.Uint64(e[8:]), le.Uint64(e[24:])
		if group == 0 {
			continue
		}
		s := Shape{Size: int(dls & 0xffffff), SlotBytes: int(min(le.Uint64(e[16:]), 1<<62)), Depth: int(dls >> 32), Lanes: int(dls >> 24 & 0xff)}
		if err := s.check(); err != nil {
			return out, fmt.Errorf("group %x: %w", group, err)
		}
		if need := s.areaBytes() - pageBytes; off < dirBytes+statusBytes || off%pageBytes != statusBytes ||
			int64(need) > size || off > uint64(size-int64(need)) {
			return out, fmt.Errorf("group %x: its memory lies at %d, outside of the arena of %d bytes", group, off, size)
		}
		x := Seen{Group: group}
		if err := x.look(arena, int64(off), &s); err != nil {
			return out, fmt.Errorf("group %x: %w", group, err)
		}
		out = append(out, x)
	}
	return out, nil
}

func getSet(b []byte) (s slots.Set) {
	for i := range s {
		s[i] = le.Uint64(b[8*i:])
	}
	return s
}

func (x *Seen) look(arena io.ReaderAt, off int64, s *Shape) error {
	b := make([]byte, pageBytes)
	for try := 0; ; try++ {
		if _, err := arena.ReadAt(b, off-statusBytes); err != nil {
			return err
		}
		again := make([]byte, pageBytes)
		if _, err := arena.ReadAt(again, off-statusBytes); err != nil {
			return err
		}
		if string(b[:statusEnd]) == string(again[:statusEnd]) && le.Uint64(b) != 0 || try == 100 {
			break
		}
	}
	x.Epoch, x.From, x.Failed = le.Uint64(b), le.Uint64(b[8:]), le.Uint64(b[16:]) != 0
	x.Slots, x.Active = getSet(b[statusRanks:]), getSet(b[statusActive:])
	x.Waits = Wait{le.Uint64(b[statusWait:]), uint8(le.Uint64(b[statusWait+16:])), getSet(b[statusWaitFor:]),
		time.Duration(le.Uint64(b[statusWait+8:]))}
	x.Messages = Wait{Seq: le.Uint64(b[statusMessage:]), Since: time.Duration(le.Uint64(b[statusMessage+16:]))}
	if rank := le.Uint64(b[statusMessage+8:]); x.Messages.Seq != 0 && rank < slots.Max {
		x.Messages.For.Add(int(rank))
	}
	x.Done = le.Uint64(b[statusBytes:])
	// A running rank may complete operations while its staging buffers are being read. So read its count of completed operations again
	// afterwards, and retry if that has changed.
	for try, done := 0, make([]byte, 8); ; try++ {
		if err := x.readStaging(arena, off, s); err != nil {
			return err
		}
		if _, err := arena.ReadAt(done, off); err != nil {
			return err
		}
		now := le.Uint64(done)
		if x.Kind != 0 || now == x.Done || try == 100 {
			x.Done = min(now, x.Entered)
			break
		}
		x.Done = now
	}
	if withheld := le.Uint64(b[statusWithheld:]); withheld > x.Done && withheld <= x.Entered {
		x.Entered, x.Kind, x.Bytes = withheld-1, 0, 0
	}
	if owes := le.Uint64(b[statusUncombined:]); owes > x.Done && owes <= x.Entered {
		x.Owes = owes
	}
	return nil
}

// readStaging sets Entered, Kind and Bytes from the newest staging buffer that is not being written.
func (x *Seen) readStaging(arena io.ReaderAt, off int64, s *Shape) error {
	x.Entered = max(x.Done, x.Waits.Seq)
	h, w := make([]byte, callOffset+callBytes), make([]byte, 8)
	for i := range s.Depth * s.Lanes {
		at := off + areaHeader + int64(i*s.stagingStride())
		if _, err := arena.ReadAt(h, at); err != nil {
			return err
		}
		if _, err := arena.ReadAt(w, at); err != nil {
			return err
		}
		stamp := le.Uint64(h) >> stampShift
		if stamp == 0 || stamp != le.Uint64(w)>>stampShift {
			continue // the staging buffer is unused, or is being written
		}
		// A stamp has only the low bits of the sequence number. The full number is the one closest to the last completed operation.
		const bits = 1<<stampSeqLen - 1
		seq := x.Done + uint64(int64((stamp-x.Done)<<(64-stampSeqLen))>>(64-stampSeqLen))
		if seq > x.From && stamp>>stampSeqLen != x.Epoch&(1<<14-1) || seq&bits != stamp&bits {
			continue // the operation belongs to an old version, and a cut has undone it
		}
		if seq > x.Entered || seq == x.Entered && x.Kind == 0 {
			var c header
			c.get(h[callOffset:])
			x.Entered, x.Kind, x.Bytes = seq, Kind(c.kind), c.length
		}
	}
	return nil
}
