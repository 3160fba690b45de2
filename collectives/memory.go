package collectives

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/compute/vec"
)

// Word is a 64-bit word that processes share; *atomic.Uint64 is one.
type Word interface {
	Load() uint64
	Store(uint64)
	CompareAndSwap(old, new uint64) bool
}

// Word32 is a 32-bit word on which one can sleep; *atomic.Uint32 is one.
type Word32 interface {
	Load() uint32
	Store(uint32)
	CompareAndSwap(old, new uint32) bool
	Add(delta uint32) uint32
}

// Memory provides a Comm's shared words, futexes and clock. Production uses the real ones. A simulation supplies words that pause the
// caller before and after each access, so that it can interleave other processes.
//
// A Comm holds no lock while it calls a method of its Memory or of a word. Processes also share bytes that they access with plain loads and
// stores. A rank writes such bytes only between two accesses to the words of its staging buffer, or in Copy. It reads a peer's bytes right
// after it has accessed a word, which is why a simulation must pause after each access too.
type Memory interface {
	// Word64 and Word32 return the aligned word at b[off:]. Two results for the same bytes refer to the same word. The words of a Comm or
	// an area are looked up once. Those of the arena's directory and of the control table's index are looked up for each access.
	Word64(b []byte, off int) Word
	Word32(b []byte, off int) Word32

	// Copy copies a contribution into or out of a staging buffer. dst and src have the same length. Reductions and large copies bypass it.
	Copy(dst, src []byte)

	// Wait sleeps until w is woken, for at most d. It returns at once if w does not hold the value is, and may return spuriously.
	Wait(w Word32, is uint32, d time.Duration)
	// Wake wakes all waiters on w.
	Wake(w Word32)
	// Yield waits a little for another process.
	Yield()

	// Now is a monotonic clock, the same for the processes of a host.
	Now() time.Duration
	// Rand returns a random number, which is used to choose entries of the control table.
	Rand() uint32
}

// selectiveMemory is a Memory that can wake some of a word's waiters. WakeBits wakes those whose bits overlap its own, and
// those in Wait. Wake wakes all.
type selectiveMemory interface {
	WaitBits(w Word32, is, bits uint32, d time.Duration)
	WakeBits(w Word32, bits uint32)
}

// clockOffset converts the process's monotonic clock to the host's. It is the largest of three samples, because an interruption between a
// sample's two readings makes it too small.
var clockOffset = max(host.Mono()-host.Nanotime(), host.Mono()-host.Nanotime(), host.Mono()-host.Nanotime())

// machine is the real Memory.
type machine struct{}

func (machine) Word64(b []byte, off int) Word   { return host.Word64(b, off) }
func (machine) Word32(b []byte, off int) Word32 { return host.Word32(b, off) }
func (machine) Copy(dst, src []byte)            { vec.Copy(dst, src) }
func (machine) Wait(w Word32, is uint32, d time.Duration) {
	_, _ = host.FutexWait(w.(*atomic.Uint32), is, d)
}
func (m machine) WaitBits(w Word32, is, bits uint32, d time.Duration) {
	_, _ = host.FutexWaitBits(w.(*atomic.Uint32), is, bits, int64(m.Now()+d))
}
func (machine) WakeBits(w Word32, bits uint32) { host.FutexWakeBits(w.(*atomic.Uint32), bits) }
func (machine) Wake(w Word32)                  { _, _ = host.FutexWake(w.(*atomic.Uint32), 1<<30) }
func (machine) Yield()                         { host.SchedYield() }
func (machine) Now() time.Duration             { return time.Duration(host.Nanotime() + clockOffset) }
func (machine) Rand() uint32                   { return fork.Rand.Uint32() }
