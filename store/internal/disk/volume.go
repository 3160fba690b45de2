package disk

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"iter"
	"os"
	"slices"
	"sync"
	"syscall"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/raw"
)

// ErrIO wraps an error that the operating system has returned for a read or a write. A lack of space counts only if the volume is empty.
var ErrIO = errors.New("I/O error")

// Volume is an open disk directory or device. It is safe for concurrent use. The tenants and keys of the pieces that it returns must not be changed.
type Volume struct {
	capacity uint64
	device   *raw.Device // nil for a directory

	files        sync.RWMutex // read-locked during I/O, and write-locked by Reset and Close
	unusable     error        // os.ErrClosed, or why the last Reset failed
	identityFile file
	data         dataFile
	index        indexFile // used only by the goroutine that is committing

	identityWrite sync.Mutex

	mu         sync.Mutex
	changed    sync.Cond
	identity   identity
	records    *recordTable
	writing    map[protocol.PieceID]bool
	used       uint64    // the sum of the footprints in records, writing and unerased
	unerased   []*record // records that were deleted, but may still be in the index file
	next       *batch
	committing bool
}

// ID returns the ID of the volume.
func (v *Volume) ID() protocol.ID { return v.currentIdentity().id }

// Pool returns the ID of the pool that the pieces belong to. It is zero for a new volume.
func (v *Volume) Pool() protocol.ID { return v.currentIdentity().pool }

// Capacity returns the limit on the sum of the pieces' footprints.
func (v *Volume) Capacity() uint64 { return v.capacity }

// OnDevice reports whether the volume is on a block device, and not in a directory.
func (v *Volume) OnDevice() bool { return v.device != nil }

func (v *Volume) currentIdentity() identity {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.identity
}

// Revision returns the revision that SetRevision last stored. After SetPool it is 1 until the next SetRevision.
func (v *Volume) Revision() uint64 { return v.currentIdentity().generation }

// SetPool records the pool durably.
func (v *Volume) SetPool(pool protocol.ID) error { return v.change(pool, 1) }

// SetRevision records a revision of the master's state durably, as the generation of the identity.
func (v *Volume) SetRevision(revision uint64) error { return v.change(v.Pool(), revision) }

func (v *Volume) change(pool protocol.ID, generation uint64) error {
	v.files.RLock()
	defer v.files.RUnlock()
	if v.unusable != nil {
		return v.unusable
	}
	return v.setIdentity(identity{generation, v.ID(), pool})
}

// setIdentity durably replaces the identity. The new generation may be lower than the old one. In that case the change takes effect only
// when both copies are written.
func (v *Volume) setIdentity(next identity) error {
	v.identityWrite.Lock()
	defer v.identityWrite.Unlock()
	if err := writeIdentity(v.identityFile, next); err != nil {
		return err
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	v.identity = next
	return nil
}

// Reset durably empties the volume, and then gives it a new ID and no pool. If it fails, it is not known which ID a crash would leave, so
// all changes fail until a Reset succeeds.
func (v *Volume) Reset() error {
	v.files.Lock()
	defer v.files.Unlock()
	if v.unusable != os.ErrClosed {
		v.unusable = v.reset()
	}
	return v.unusable
}

func (v *Volume) reset() error {
	if err := v.index.file.Truncate(0); err != nil {
		return err
	}
	v.mu.Lock()
	v.records.Clear()
	v.used, v.unerased = 0, nil
	v.mu.Unlock()
	v.index.slots, v.index.free = 0, nil
	if err := v.index.file.Sync(); err != nil {
		return err
	}
	if err := v.data.cutTo(0, newSpace()); err != nil {
		return err
	}
	err := v.setIdentity(identity{v.Revision() + 1, protocol.NewID(), protocol.ID{}})
	v.index.volume = v.ID()
	return err
}

// Close waits for calls in progress and unlocks the directory.
func (v *Volume) Close() (err error) {
	v.files.Lock()
	defer v.files.Unlock()
	for _, f := range []file{v.data.file, v.index.file, v.identityFile} {
		if f != nil && v.unusable != os.ErrClosed {
			err = errors.Join(err, f.Close())
		}
	}
	if v.device != nil && v.unusable != os.ErrClosed {
		err = errors.Join(err, v.device.Close())
	}
	v.unusable = os.ErrClosed
	return err
}

// Pieces yields the pieces that the volume holds when the iteration starts, except those that are deleted meanwhile. They are sorted by
// version, which saves the master a sort.
func (v *Volume) Pieces() iter.Seq[protocol.Piece] {
	return func(yield func(protocol.Piece) bool) {
		v.mu.Lock()
		all := make([]protocol.PieceID, 0, v.records.Len())
		for id := range v.records.All() {
			all = append(all, id)
		}
		v.mu.Unlock()
		slices.SortFunc(all, func(a, b protocol.PieceID) int { return cmp.Compare(a.Version, b.Version) })
		for _, id := range all {
			if p, ok := v.Piece(id); ok && !yield(p) {
				return
			}
		}
	}
}

// Piece returns the description of a piece.
func (v *Volume) Piece(id protocol.PieceID) (protocol.Piece, bool) {
	if r := v.record(id); r != nil {
		return r.piece, true
	}
	return protocol.Piece{}, false
}

func (v *Volume) record(id protocol.PieceID) *record {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.records.find(id)
}

// holds reports whether the piece of r has been neither forgotten nor put again.
func (v *Volume) holds(r *record) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.records.has(r)
}

// Put stores a piece durably, except for its fields Offset and Replaces. Concurrent calls share their syncs. It returns protocol.ErrCorrupt
// if data does not match the checksum, protocol.ErrNoSpace if the capacity or the file system is full, and nil if the piece is there
// already.
func (v *Volume) Put(p protocol.Piece, data []byte) error {
	if !validPiece(&p) || uint64(len(data)) != p.Bytes() {
		return fmt.Errorf("%w: %d bytes for stripe %d of key %q", protocol.ErrInvalid, len(data), p.Index, p.Key)
	}
	v.files.RLock()
	defer v.files.RUnlock()
	if v.unusable != nil {
		return v.unusable
	}
	r := &record{piece: p, sums: make([]uint32, 0, ceil(p.Bytes(), blockBytes))}
	r.piece.Offset, r.piece.Replaces = 0, false
	if v.device == nil { // only the format of a device stores this field
		r.piece.DeviceReplicas = 0
	}
	r.piece.Tenant, r.piece.Key = cloneNames(p.Tenant, p.Key)
	if fresh, err := v.admit(r); !fresh {
		return err
	}
	err := v.writeData(r, data)
	v.mu.Lock()
	defer v.mu.Unlock()
	if err == nil {
		err = v.commit(r)
	} else {
		v.release(r)
	}
	delete(v.writing, p.PieceID)
	v.changed.Broadcast()
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, syscall.EFBIG) {
		if v.records.Len()+len(v.writing)+len(v.unerased) == 0 { // no eviction can make room, so the disk is of no use
			err = fmt.Errorf("%w: %w", ErrIO, err)
		}
		return fmt.Errorf("%w: %w", protocol.ErrNoSpace, err)
	}
	if err != nil && !errors.Is(err, protocol.ErrCorrupt) {
		return fmt.Errorf("%w: %w", ErrIO, err)
	}
	return err
}

// admit reserves the ID and the footprint of r, unless the volume has the piece or no room.
func (v *Volume) admit(r *record) (fresh bool, err error) {
	id := r.piece.PieceID
	v.mu.Lock()
	defer v.mu.Unlock()
	for stuck := false; ; {
		for v.writing[id] {
			v.changed.Wait()
		}
		held := v.records.find(id)
		switch {
		case held != nil && !samePiece(&held.piece, &r.piece):
			return false, fmt.Errorf("%w: the disk has other bytes under version %d", protocol.ErrInvalid, id.Version)
		case held != nil:
			return false, nil
		case v.used+r.footprint() <= v.capacity:
			v.writing[id] = true
			v.used += r.footprint()
			return true, nil
		case stuck || len(v.unerased) == 0:
			return false, fmt.Errorf("%w: the disk holds %d of %d bytes", protocol.ErrNoSpace, v.used, v.capacity)
		}
		stuck = v.commit(nil) != nil // Deletions free space, which another put may take first.
	}
}

func samePiece(a, b *protocol.Piece) bool {
	return a.Checksum == b.Checksum && a.Shape == b.Shape && bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Tenant, b.Tenant)
}

func (v *Volume) writeData(r *record, data []byte) (err error) {
	var sum uint32
	for block := range slices.Chunk(data, blockBytes) {
		sum = wire.Checksum(sum, block)
		r.sums = append(r.sums, sum)
	}
	if sum != r.piece.Checksum {
		return fmt.Errorf("%w: stripe %d of key %q", protocol.ErrCorrupt, r.piece.Index, r.piece.Key)
	}
	if r.extents, err = v.data.allocate(ceil(uint64(len(data)), pageBytes)); err != nil {
		return err
	}
	return v.data.write(r.extents, data)
}

// release frees the pages and the footprint of a record that is not in the index. The caller holds mu.
func (v *Volume) release(r *record) {
	v.data.release(r.extents)
	v.used -= r.footprint()
}

// Forget makes a piece unreadable, and ignores an unknown ID. It does no I/O, so the piece may reappear at the next Open unless a Flush or
// a later Put has erased it.
func (v *Volume) Forget(id protocol.PieceID) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if r := v.records.find(id); r != nil {
		v.records.Delete(id)
		v.unerased = append(v.unerased, r)
	}
}

// Flush removes the forgotten pieces durably. It needs no free space, and shares its sync with the puts that are running. It
// also fails once a device has vanished or has another owner.
func (v *Volume) Flush() error {
	v.files.RLock()
	defer v.files.RUnlock()
	if v.unusable != nil {
		return v.unusable
	}
	if v.device != nil {
		if err := v.device.Check(); err != nil {
			return fmt.Errorf("the device is lost: %w", err)
		}
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.unerased) == 0 {
		return nil
	}
	return v.commit(nil)
}

// Read reads and verifies n bytes at an offset of a piece. buf is page-aligned and has at least n+Slack bytes; the result is
// buf[start:start+n]. Read returns protocol.ErrNotFound, or protocol.ErrCorrupt if the bytes are damaged or unreadable.
func (v *Volume) Read(id protocol.PieceID, offset, n uint64, buf []byte) (start int, err error) {
	v.files.RLock()
	defer v.files.RUnlock()
	r := v.record(id)
	if r == nil || v.unusable != nil {
		return 0, protocol.ErrNotFound
	}
	length := r.piece.Bytes()
	if offset > length || n > length-offset || uint64(len(buf)) < n+Slack {
		return 0, fmt.Errorf("%w: %d bytes at offset %d of a stripe of %d, into a buffer of %d", protocol.ErrInvalid, n, offset, length, len(buf))
	}
	if n == 0 {
		return 0, nil
	}
	first := offset / blockBytes
	from, to := first*blockBytes, min(ceil(offset+n, blockBytes)*blockBytes, length)
	if err = v.data.readPages(r.extents, from, buf[:ceil(to-from, pageBytes)*pageBytes]); err == nil {
		var sum uint32
		if first > 0 {
			sum = r.sums[first-1]
		}
		if wire.Checksum(sum, buf[:to-from]) != r.sums[(to-1)/blockBytes] {
			err = fmt.Errorf("bytes %d to %d on the disk", from, to)
		}
	} else {
		err = fmt.Errorf("%w: %w", ErrIO, err)
	}
	if !v.holds(r) { // Its pages may have been reused during the read.
		return 0, protocol.ErrNotFound
	}
	if errors.Is(err, ErrIO) {
		return 0, unreadable{err}
	}
	if err != nil {
		return 0, fmt.Errorf("%w: stripe %d of key %q: %w", protocol.ErrCorrupt, id.Index, r.piece.Key, err)
	}
	return int(offset - from), nil
}

// unreadable wraps the I/O error of a read. It matches protocol.ErrCorrupt, but its text does not mention a checksum.
type unreadable struct{ error }

func (e unreadable) Unwrap() []error { return []error{e.error, protocol.ErrCorrupt} }
