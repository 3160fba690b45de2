package owner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
)

// An owner that stops without a master writes its memory to its own disks. Three rules keep that from bringing a removed value back:
//
//   - The master's ledger applies the removals that an owner's memory has missed to that owner's disks too (package ledger).
//   - Memory is saved only if it was still in the pool after the disk last mounted, so that the ledger knew of both (tenure.go).
//   - A piece is left out while older versions of its key may exist, because a disk cannot record that.
//     Hard pins are saved anyway, and count as such pieces when the disk mounts (Piece.AlwaysSaved).
//
// The master reports when the older versions are gone. Before an orderly stop it accepts no more puts, and takes up to 2 s to report all
// replacements. Hard pins that were put while a disk's mount was unfinished may be dropped by the next master, so they count as lost.

const (
	// saveWorkers is how many pieces are written at once. They share the syncs of a disk.
	saveWorkers = 32
	// saveBytes bounds the total size of the workers' buffers.
	saveBytes = 256 << 20
)

var errNoDisk = errors.New("no disk of this owner may take them: each has failed, was drained, " +
	"or was not in the pool together with the memory, or the master was of an older release")

// settledVersions holds the versions for which the master has confirmed that all older ones are gone, so that their Piece.Replaces can be
// ignored. It has one range for each connection to a master.
type settledVersions []versionRange

// versionRange is a range of versions that includes both ends.
type versionRange struct{ first, last uint64 }

func (x settledVersions) contains(version uint64) bool {
	for _, r := range x {
		if r.first <= version && version <= r.last {
			return true
		}
	}
	return false
}

// unsaved is a piece that is in memory and on none of the owner's disks.
// It is small, because an owner may list millions of them.
type unsaved struct {
	protocol.PieceID
	size uint32
	pin  info.Pin
	*saveRoute
}

// saveRoute is a memory segment, and the disks to which it may be saved.
type saveRoute struct {
	from *Segment
	to   []*Segment
}

// victim is an unpinned piece on a disk.
type victim struct {
	protocol.PieceID
	footprint uint64
}

// saver writes pieces to the disks of their owner.
type saver struct {
	mayEvict bool

	mu      sync.Mutex
	victims map[*Segment][]victim // what each disk may evict, oldest first
}

// Save ends the connections to the master for good, and writes the pieces that are only in memory to the disks: hard pins first, then the
// latest puts. An error says how many were not saved. Only Close may be called afterwards.
func (o *Owner) Save(ctx context.Context) error {
	o.cancel()
	o.mu.Lock()
	disks := slices.Clone(o.disks)
	o.mu.Unlock()
	if !o.memory.stopped(ctx) {
		return fmt.Errorf("the connection to the master has not ended: %w", ctx.Err())
	}
	disks = slices.DeleteFunc(disks, func(s *Segment) bool { return !s.tier.stopped(ctx) || s.released })
	x := saver{mayEvict: o.memory.mayEvict, victims: map[*Segment][]victim{}}
	pieces, left := o.unsavedPieces(disks)
	if len(pieces)+left == 0 {
		return nil
	}
	saved, err := x.writeAll(ctx, pieces)
	if left > 0 {
		err = errors.Join(err, fmt.Errorf("%d that replace other values were left out, because the master had not confirmed that those are gone; put them again", left))
	}
	if err != nil {
		err = fmt.Errorf("%d of %d stripes were saved without the master: %w", saved, len(pieces)+left, err)
	}
	return errors.Join(err, o.checkLatePins(disks))
}

// MayHoldPins reports whether a memory segment has ever been given a hard-pinned piece.
func (s *Segment) MayHoldPins() bool { return s.pinned.Load() }

// unsavedPieces returns the pieces that no disk has, in the order in which to save them. left counts those that must not be saved.
func (o *Owner) unsavedPieces(disks []*Segment) (pieces []unsaved, left int) {
	o.memory.mu.Lock()
	defer o.memory.mu.Unlock()
	for _, s := range o.memory.segments {
		to := slices.DeleteFunc(slices.Clone(disks), func(d *Segment) bool { return !s.maySaveTo(d) })
		route := &saveRoute{s, to}
		pieces = slices.Grow(pieces, s.pieces.len())
		for p := range s.all() {
			switch {
			case anyHas(disks, p.PieceID):
			case p.Replaces && !p.AlwaysSaved() && !o.memory.settled.contains(p.Version):
				left++
			default:
				pieces = append(pieces, unsaved{p.PieceID, uint32(p.Bytes()), p.Pin, route})
			}
		}
	}
	slices.SortFunc(pieces, func(a, b unsaved) int { return cmp.Or(cmp.Compare(b.pin, a.pin), cmp.Compare(b.Version, a.Version)) })
	return pieces, left
}

// writeAll writes pieces in parallel, and returns how many it has saved. It returns when ctx ends, even if a disk hangs.
func (x *saver) writeAll(ctx context.Context, pieces []unsaved) (int64, error) {
	largest := uint64(1)
	for i := range pieces {
		largest = max(largest, uint64(pieces[i].size))
	}
	var next, saved atomic.Int64
	workers := min(saveWorkers, saveBytes/largest)
	ended := make(chan error, workers)
	for range workers {
		go func() {
			defer bug.Caught()
			var problem error
			buffer := make([]byte, largest)
			for i := next.Add(1) - 1; i < int64(len(pieces)) && ctx.Err() == nil; i = next.Add(1) - 1 {
				if err := x.write(&pieces[i], int(i), buffer); err != nil {
					problem = err
				} else {
					saved.Add(1)
				}
			}
			ended <- problem
		}()
	}
	var err error
	for ; workers > 0 && ctx.Err() == nil; workers-- {
		select {
		case problem := <-ended:
			err = cmp.Or(err, problem)
		case <-ctx.Done():
		}
	}
	if saved.Load() == int64(len(pieces)) {
		return saved.Load(), nil
	}
	return saved.Load(), cmp.Or(err, ctx.Err())
}

// write saves a piece on a disk that has room, or else on one that can evict for it. turn rotates the disk that is tried first. As in a
// fetch, the piece goes through a buffer.
func (x *saver) write(p *unsaved, turn int, buffer []byte) error {
	if len(p.to) == 0 {
		return errNoDisk
	}
	var piece protocol.Piece
	data, held := buffer[:p.size], false
	err := p.from.use(func() error {
		piece, held = p.from.pieces.find(p.PieceID)
		if held {
			copy(data, p.from.bytesOf(&piece))
		}
		return nil
	})
	if err != nil || !held { // a piece that the master has dropped meanwhile needs no saving
		return err
	}
	for _, evict := range []bool{false, true} {
		for i := range p.to {
			d := p.to[(turn+i)%len(p.to)]
			err = d.use(func() error {
				err := d.volume.Put(piece, data)
				for evict && errors.Is(err, protocol.ErrNoSpace) && x.evict(d, &piece) {
					err = d.volume.Put(piece, data)
				}
				return err
			})
			if err == nil {
				return nil
			}
		}
	}
	return err
}

// evict deletes enough pieces from disk d to make room for p, and reports whether it deleted any. The owner does not know when objects were
// read, so it takes the unpinned ones that were put first.
func (x *saver) evict(d *Segment, p *protocol.Piece) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	footprint := func(p *protocol.Piece) uint64 { return disk.Footprint(len(p.Tenant)+len(p.Key), p.Bytes()) }
	victims, listed := x.victims[d]
	if !listed && x.mayEvict {
		for held := range d.all() { // in the order of their versions
			if held.Pin == info.NoPin {
				victims = append(victims, victim{held.PieceID, footprint(&held)})
			}
		}
	}
	var freed uint64
	for ; freed < footprint(p) && len(victims) > 0 && (victims[0].Version < p.Version || p.Pin != info.NoPin); victims = victims[1:] {
		d.drop(victims[0].PieceID)
		freed += victims[0].footprint
	}
	x.victims[d] = victims
	return freed > 0
}
