package disk

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"slices"

	"github.com/serry-project/serry/store/internal/protocol"
)

// Open opens or creates the volume in dir, and locks it. A capacity of 0 means 90% of the volume's size plus the file system's free space.
// If the volume holds more than the capacity, nothing is lost, and Put fails until enough is deleted.
func Open(dir string, capacity int64, log *slog.Logger) (*Volume, error) {
	v, err := open(osDirectory(dir), capacity, cmp.Or(log, slog.Default()).With("dir", dir))
	if err != nil {
		return nil, fmt.Errorf("cannot use the disk directory %s: %w", dir, err)
	}
	return v, nil
}

func open(dir directory, capacity int64, log *slog.Logger) (_ *Volume, err error) {
	if capacity < 0 {
		return nil, fmt.Errorf("%w: a capacity of %d bytes", protocol.ErrInvalid, capacity)
	}
	v := &Volume{records: &recordTable{}, writing: map[protocol.PieceID]bool{}}
	v.changed.L = &v.mu
	runtime.AddCleanup(v, (*recordTable).Clear, v.records) // a closed volume still describes its pieces
	defer func() {
		if err != nil {
			_ = v.Close()
		}
	}()
	if v.identityFile, err = dir.Lock(volumeName); err != nil {
		return nil, err
	}
	var copies int
	if v.identity, copies, err = readIdentity(v.identityFile); err != nil {
		return nil, err
	}
	if v.index.file, err = dir.Open(indexName, false); err != nil {
		return nil, err
	}
	if v.data.file, err = dir.Open(dataName, true); err != nil {
		return nil, err
	}
	if err := dir.Sync(); err != nil {
		return nil, err
	}
	switch copies {
	case 0:
		if size, _ := v.index.file.Size(); size > 0 {
			log.Error("both copies of the disk's identity are damaged; starting with an empty disk")
		}
		err = v.reset()
	case 1:
		log.Warn("repairing one copy of the disk's identity")
		err = errors.Join(writeIdentity(v.identityFile, v.identity), v.load(log))
	default:
		err = v.load(log)
	}
	if err != nil {
		return nil, err
	}
	v.capacity = uint64(capacity)
	if capacity == 0 {
		free, err := dir.Free()
		if err != nil {
			return nil, err
		}
		v.capacity = (free + v.data.size*pageBytes + v.index.slots*slotBytes) / 10 * 9
	}
	v.data.limit = v.capacity / pageBytes
	return v, nil
}

// load reads the index, erases what is not a whole piece, and works out the free pages.
func (v *Volume) load(log *slog.Logger) error {
	v.index.volume = v.identity.id
	rejected, damaged, err := v.loadRecords()
	if err != nil {
		return err
	}
	used := make([]extent, 0, v.records.Len())
	for id := range v.records.All() {
		r := v.records.find(id)
		v.used += r.footprint()
		used = append(used, r.extents...)
	}
	slices.SortFunc(used, func(a, b extent) int { return cmp.Compare(a.first, b.first) })
	free, end, shared := newSpace(), uint64(0), false
	for _, e := range used {
		if e.first < end {
			shared = true
		} else {
			free.add(extent{end, e.first - end})
		}
		end = max(end, e.end())
	}
	if shared {
		// This happens only if the disk drops synced writes, or the files come from two different backups. Either may bring deleted pieces
		// back.
		log.Error("the disk's index gives the same pages to two pieces; starting with an empty disk")
		return v.reset()
	}
	if damaged > 0 {
		log.Warn("the disk is damaged; the pieces of some index entries are lost", "entries", damaged, "kept", v.records.Len())
	}
	// The sync also covers what a killed process wrote and did not sync, before its free pages are reused.
	if err := errors.Join(v.index.erase(rejected), v.index.file.Sync()); err != nil {
		return err
	}
	v.index.free = append(v.index.free, rejected...)
	return v.data.cutTo(end, free)
}

// loadRecords fills v.records from the index. It returns the slots to erase, and how many of those are damaged.
func (v *Volume) loadRecords() (rejected []uint64, damaged int, err error) {
	size, err := v.data.file.Size()
	if err != nil {
		return nil, 0, err
	}
	isCutOff := func(e extent) bool { return e.end() > uint64(size)/pageBytes }
	partial, unreadable, err := v.index.load(func(r *record) {
		// A crash can leave two records of a piece that was deleted and put again. The later one counts.
		other := v.records.find(r.piece.PieceID)
		switch {
		case slices.ContainsFunc(r.extents, isCutOff):
			rejected, damaged = append(rejected, r.slots...), damaged+len(r.slots)
		case other == nil:
			v.records.add(r)
		case other.serial > r.serial:
			rejected = append(rejected, r.slots...)
		default:
			rejected = append(rejected, other.slots...)
			v.records.add(r)
		}
	})
	return append(partial, rejected...), damaged + unreadable, err
}
