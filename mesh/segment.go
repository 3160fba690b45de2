package mesh

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/host"
)

// Each process has one segment: a memfd that only it writes, and that its peers on the host map read-only.
//
// The segment is large and sparse, so that users need not size it and peers map it only once. It reserves addresses for several times the
// host's memory, or less under ulimit -v or -f. Pages are committed before they can be touched, so running out of memory is an error and
// never SIGBUS. Committing a fixed size at Join would take 26 ms per 64 MiB, for memory that is mostly unused. A core dump would commit
// the whole segment, so it is excluded from them. mlockall would commit it too, so a program that calls it must set SERRY_SHM_BYTES.
//
// The layout, in little-endian byte order:
//
//	0        "serrySEG"
//	8        layout version (4)    12 PID in the owner's namespace (4)
//	16       nonce (16)
//	32       start time (8)        40 total size (8)
//	48       offset (8) and number (8) of the death words
//	64       offset (8) and size (8) of the board
//	80       offset (8) and size (8) of the arena
//	96       offset (8) and size (8) of the status area
//	112      address (8) and value (8) of its cma.Token; 0: its private memory is not to be read
//	128      iterations of the owner's event loop (8), alone in its cache line
//	192      ID of the owner's control block (8), 0 until it has one
//	4096     death words, host.RobustStride apart, one per watcher: each is told its index in the handshake
//	20480    board, 64 KiB
//	86016    status area (Mesh.Shown), 256 KiB
//	348160   arena, whose pages are committed from Mesh.Reserve or ReserveAt until ReleaseAt
//
// The header is complete before the descriptor leaves the process. Only the iteration count and the control block's ID change afterwards.
// A reader copies each field once, and validates it before use.
const (
	segMagic   = "serrySEG"
	segVersion = 6 // the version also changes with the layout of the arena in package collectives

	offToken      = 112
	offIterations = 128
	offControlID  = 192
	offDeath      = 4096
	deathWords    = 1024
	offBoard      = offDeath + deathWords*host.RobustStride
	boardBytes    = 64 << 10
	offShown      = offBoard + boardBytes
	shownBytes    = 256 << 10
	offArena      = offShown + shownBytes
	noWatcher     = ^uint32(0)

	// WordsBytes is the size of a host's control block (see Mesh.MakeWords).
	WordsBytes = 1 << 20

	// The control block is followed by its random ID, which is never 0, and by a count and a ring of the processes
	// that have mapped it.
	offMapperCount = WordsBytes + 8
	offMappers     = offMapperCount + 8
	mappers        = 4096
	controlSize    = offMappers + 8*mappers
)

// segment is this process's segment, and the allocator of its death words. Each peer gets a word of its own, because the kernel wakes only
// one waiter on a robust futex. mu guards free and next.
type segment struct {
	*host.Segment
	size uint64

	mu   sync.Mutex
	free []uint32 // death words that can be reused
	next uint32
}

func createSegment(id host.Ident, nonce Nonce, arena int64) (*segment, error) {
	if arena < 0 || arena > 1<<46 {
		return nil, fmt.Errorf("mesh: arena of %d bytes", arena)
	}
	s, err := host.CreateReleasable(SegmentName, offArena+int(arena), offArena)
	if err != nil {
		return nil, fmt.Errorf("mesh: %w", err)
	}
	b := s.Bytes()
	dontFork(b)
	le := binary.LittleEndian
	copy(b, segMagic)
	le.PutUint32(b[8:], segVersion)
	le.PutUint32(b[12:], uint32(id.PID))
	copy(b[16:], nonce[:])
	le.PutUint64(b[32:], id.StartTime)
	le.PutUint64(b[40:], uint64(len(b)))
	le.PutUint64(b[48:], offDeath)
	le.PutUint64(b[56:], deathWords)
	le.PutUint64(b[64:], offBoard)
	le.PutUint64(b[72:], boardBytes)
	le.PutUint64(b[80:], offArena)
	le.PutUint64(b[88:], uint64(arena))
	le.PutUint64(b[96:], offShown)
	le.PutUint64(b[104:], shownBytes)
	return &segment{Segment: s, size: uint64(len(b))}, nil
}

// allocDeathWord returns the index of an unused death word, or noWatcher if none is left.
func (s *segment) allocDeathWord() uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := len(s.free); n > 0 {
		i := s.free[n-1]
		s.free = s.free[:n-1]
		return i
	}
	if s.next == deathWords {
		return noWatcher
	}
	s.next++
	return s.next - 1
}

// freeDeathWord makes a death word reusable. The peer that had it must no longer be able to wait on it.
func (s *segment) freeDeathWord(i uint32) {
	if i != noWatcher {
		s.mu.Lock()
		s.free = append(s.free, i)
		s.mu.Unlock()
	}
}

// controlID returns the header field that holds the ID of this process's control block.
func (s *segment) controlID() *atomic.Uint64 { return host.Word64(s.Bytes(), offControlID) }

func (s *segment) deathRegion() []byte { return s.Bytes()[offDeath:offBoard] }

// peerSegment is the read-only mapping of a peer's segment, with the means to detect that peer's death. The handshake owns it until there
// is a Peer, which unmaps it when it is garbage collected.
type peerSegment struct {
	seg          *host.Segment
	private      *cma.Process
	controlID    *atomic.Uint64 // the ID of the owner's control block
	board, arena []byte
	death        []byte // the owner's death words
	watch        uint32 // the index of the death word that this process watches
	pidfd        int    // a pidfd of the owner, or -1
	hasControl   bool   // the owner has a control block, or is being sent ours; guarded by Mesh.mu once there is a Peer
}

// openPeerSegment maps and validates a peer's segment. It takes ownership of segFd and pidfd.
func openPeerSegment(a *Address, size uint64, watch uint32, segFd, pidfd int) (_ *peerSegment, err error) {
	f := &peerSegment{watch: watch, pidfd: pidfd}
	defer func() {
		if err != nil {
			f.close()
		}
	}()
	if size < offArena || size > 1<<47 {
		closeFd(segFd)
		return nil, fmt.Errorf("mesh: segment of %s: %d bytes", a.Name, size)
	}
	f.seg, err = host.OpenSegment(segFd, int(size), false)
	if err != nil {
		return nil, fmt.Errorf("mesh: segment of %s: %w", a.Name, err)
	}
	f.seg.Keep()
	b := f.seg.Bytes()
	dontFork(b)
	f.controlID = host.Word64(b, offControlID)
	h := append([]byte(nil), b[:offIterations]...) // copy the header first, because the owner could change it during validation
	le := binary.LittleEndian
	if string(h[:8]) != segMagic {
		return nil, fmt.Errorf("mesh: segment of %s starts with %q", a.Name, h[:8])
	}
	if v := le.Uint32(h[8:]); v != segVersion {
		return nil, fmt.Errorf("mesh: segment of %s has layout version %d, this process uses %d: use the same serry version on all ranks", a.Name, v, segVersion)
	}
	if Nonce(h[16:32]) != a.Nonce || le.Uint64(h[32:]) != a.StartTime {
		return nil, fmt.Errorf("mesh: segment of %s belongs to another process", a.Name)
	}
	part := func(off, size uint64) []byte {
		if err == nil && (off > uint64(len(b)) || size > uint64(len(b))-off || off%host.RobustStride != 0) {
			err = fmt.Errorf("mesh: segment of %s: a part of %d+%d lies outside of its %d bytes", a.Name, off, size, len(b))
		}
		if err != nil {
			return nil
		}
		return b[off : off+size : off+size]
	}
	words := le.Uint64(h[56:])
	if words > host.RobustMax || (watch != noWatcher && uint64(watch) >= words) {
		return nil, fmt.Errorf("mesh: segment of %s: death word %d of %d", a.Name, watch, words)
	}
	f.death = part(le.Uint64(h[48:]), words*host.RobustStride)
	f.board = part(le.Uint64(h[64:]), le.Uint64(h[72:]))
	f.arena = part(le.Uint64(h[80:]), le.Uint64(h[88:]))
	if err == nil && len(f.board) != boardBytes {
		err = errors.New("mesh: segment of " + a.Name + ": wrong size of the board")
	}
	if err != nil {
		return nil, err
	}
	return f, nil
}

// ownerDead reports whether the owner's death word is marked or its pidfd shows an exit.
func (f *peerSegment) ownerDead() bool {
	if f.watch != noWatcher && host.OwnerDied(host.RobustWord(f.death, int(f.watch)).Load()) {
		return true
	}
	if f.pidfd >= 0 {
		if dead, err := host.Exited(f.pidfd); err == nil && dead {
			return true
		}
	}
	return false
}

// close unmaps the segment, which must no longer be in use. f may be nil.
func (f *peerSegment) close() {
	if f == nil {
		return
	}
	f.closePidfd()
	if f.seg != nil {
		_ = f.seg.Close()
		f.seg = nil
	}
}

func (f *peerSegment) closePidfd() {
	if f.pidfd >= 0 {
		closeFd(f.pidfd)
		f.pidfd = -1
	}
}
