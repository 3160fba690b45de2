package owner

import (
	"iter"
	"runtime/debug"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

// Segment is a range of memory under one access key, or a disk. The lock of its tier guards it.
type Segment struct {
	id       atomic.Pointer[protocol.ID]
	tier     *tier
	pool     protocol.ID // zero until a master has recorded the segment
	revision uint64      // the last revision of the master's state that the segment was told
	drained  bool

	// What Save needs to know about its mounts (see tenure.go). The times are host.Nanotimes.
	offeredAt       int64       // when its last Mount was sent
	joinedAt        int64       // the offeredAt of the last mount whose report was complete, or 0
	inPoolUntil     int64       // the last time at which it counts as known to a master, or 0
	acceptedOn      *attachment // the live connection on which a master has accepted it, or nil
	mounting        bool        // it has been offered since its last Ready
	pinsBeforeMount int64       // Owner.pinsAdded when mounting was set

	memory    []byte
	key       transfer.Key
	faults    prefault
	published bool        // the key has been sent to a master
	pinned    atomic.Bool // it has been given a hard-pinned piece

	pieces pieceTable

	volume   *disk.Volume
	dir      string
	calls    calls
	refusals int // the number of consecutive Busy answers to its mount

	mounted chan struct{} // closed when the first mount has ended; problem is its result
	problem error

	access   sync.RWMutex // read-locked by goroutines that use the memory or the disk without the tier's lock
	released bool

	withdrawn atomic.Bool // like released, for those who cannot wait for a lock
}

func newSegment(id protocol.ID) *Segment {
	s := &Segment{mounted: make(chan struct{})}
	s.id.Store(&id)
	return s
}

// ID returns the segment's ID, which changes when the segment is emptied after a Reject.
func (s *Segment) ID() protocol.ID { return *s.id.Load() }

func (s *Segment) howToErase() string {
	if s.volume != nil && s.volume.OnDevice() {
		return "fill its first MiB with zeros and format it"
	}
	return "delete the directory"
}

// finishMount records the result of a mount if it is the segment's first, and reports whether it was.
func (s *Segment) finishMount(err error) (first bool) {
	select {
	case <-s.mounted:
		return false
	default:
		s.problem = err
		close(s.mounted)
		return true
	}
}

// register gives the memory a new access key. That fences all holders of the old key: none of their writes arrives afterwards.
func (s *Segment) register(engine *transfer.Engine) (err error) {
	if s.key != (transfer.Key{}) {
		s.key, err = engine.Rekey(s.key)
	} else {
		s.key, err = engine.Register(s.memory, transfer.RegionOptions{})
	}
	return err
}

func (s *Segment) release(engine *transfer.Engine) error {
	s.withdrawn.Store(true)
	if s.volume == nil {
		_ = engine.Unregister(s.key) // fails only if the engine is closed
	}
	s.access.Lock()
	defer s.access.Unlock()
	s.released = true
	s.pieces.clear()
	if s.volume != nil {
		return s.volume.Close()
	}
	return nil
}

// use runs fn unless the segment has been released. A memory fault, as after the truncation of a mapped file, becomes an error.
func (s *Segment) use(fn func() error) (err error) {
	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
	s.access.RLock()
	defer s.access.RUnlock()
	if s.released {
		return protocol.ErrNoSegment
	}
	return fn()
}

// reset empties the segment and gives it a new ID.
func (s *Segment) reset() error {
	id := protocol.NewID()
	if s.volume != nil {
		if err := s.volume.Reset(); err != nil {
			return err
		}
		id = s.volume.ID()
	}
	s.pieces.clear()
	s.pool, s.revision = protocol.ID{}, 0
	s.joinedAt, s.inPoolUntil, s.acceptedOn = 0, 0, nil
	s.id.Store(&id)
	return nil
}

// bytesOf returns the memory of a piece, or nil if it is out of range.
func (s *Segment) bytesOf(p *protocol.Piece) []byte {
	if size := uint64(len(s.memory)); p.Offset > size || p.Bytes() > size-p.Offset {
		return nil
	}
	return s.memory[p.Offset:][:p.Bytes()]
}

// intact reports whether a piece in memory matches its checksum.
func (s *Segment) intact(p *protocol.Piece) (ok bool) {
	_ = s.use(func() error {
		ok = wire.Checksum(0, s.bytesOf(p)) == p.Checksum
		return nil
	})
	return ok
}

func (s *Segment) add(p *protocol.Piece, scratch *codec.Encoder) {
	*scratch = (*scratch)[:0]
	p.Encode(scratch)
	if p.Pin == info.HardPin {
		s.notePin()
	}
	s.prefault(p.Offset + p.Bytes())
	s.pieces.set(p.PieceID, *scratch)
}

func (s *Segment) drop(id protocol.PieceID) {
	if s.volume != nil {
		s.volume.Forget(id)
		return
	}
	s.pieces.remove(id)
}

// all yields the segment's pieces. Those in memory are sorted by offset, because the master claims their space several times faster in that
// order.
func (s *Segment) all() iter.Seq[protocol.Piece] {
	if s.volume != nil {
		return s.volume.Pieces()
	}
	return s.pieces.byOffset()
}

func (s *Segment) empty() bool {
	for range s.all() {
		return false
	}
	return true
}
