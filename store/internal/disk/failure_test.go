package disk

import (
	"bytes"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store/internal/protocol"
)

// workload makes random calls, and knows which pieces must be on the disk and which may be.
type workload struct {
	random        *rand.Rand
	next          uint64
	certain, open map[uint64]bool
}

func newWorkload(seed uint64) *workload {
	return &workload{random: rand.New(rand.NewPCG(seed, 0)), certain: map[uint64]bool{}, open: map[uint64]bool{}}
}

func (w *workload) step(v *Volume) (err error) {
	known := slices.Sorted(maps.Keys(w.open))
	switch n := w.random.IntN(20); {
	case n == 0:
		clear(w.certain)
		if err = v.Reset(); err == nil {
			clear(w.open)
		}
	case n == 1:
		err = v.SetPool(protocol.NewID())
	case n < 9 && len(known) > 0:
		version := known[w.random.IntN(len(known))]
		delete(w.certain, version)
		if err = v.Delete(ids(version)); err == nil {
			delete(w.open, version)
		}
	default:
		w.next++
		w.open[w.next] = true
		if err = v.Put(sample(w.next, 1+w.random.IntN(20_000), 1+w.random.IntN(1500))); err == nil {
			w.certain[w.next] = true
		}
	}
	return err
}

func (w *workload) check(t *testing.T, v *Volume) {
	t.Helper()
	found := versions(t, v)
	require.Subset(t, found, slices.Collect(maps.Keys(w.certain)), "a stored piece is lost")
	require.Subset(t, slices.Collect(maps.Keys(w.open)), found, "a deleted piece is back")
}

// The power fails before every write and sync. In the second half of the seeds, some of those also return errors.
func TestCrashAtEveryPoint(t *testing.T) {
	long.Slow(t)
	crashes := 0
	for seed := range uint64(8) {
		dir, w := newMemoryDirectory(), newWorkload(seed)
		var v *Volume
		dir.before = func() error {
			crashes++
			after, err := open(dir.afterCrash(w.random), 1<<20, quiet)
			require.NoError(t, err)
			w.check(t, after)
			if v != nil && seed < 4 && after.ID() != v.identity.id {
				require.Zero(t, after.records.Len(), "old pieces under a new ID")
			}
			if v != nil && seed >= 4 && w.random.IntN(25) == 0 {
				return syscall.EIO
			}
			return nil
		}
		v = mustOpen(t, dir, 128<<10)
		for range 60 {
			if err := w.step(v); !errors.Is(err, protocol.ErrNoSpace) && !errors.Is(err, syscall.EIO) {
				require.NoError(t, err)
			}
		}
	}
	require.Greater(t, crashes, 1000)
}

// damageable returns a disk with the pieces 1, 3, 5 and so on, whose even pieces were deleted.
func damageable(t *testing.T) (*memoryDirectory, *Volume, []uint64) {
	dir := newMemoryDirectory()
	v := mustOpen(t, dir, 1<<20)
	require.NoError(t, v.SetPool(protocol.NewID()))
	for version := range uint64(12) {
		put(t, v, version+1, 3000+500*int(version), 1+100*int(version))
	}
	require.NoError(t, v.Delete(ids(2, 4, 6, 8, 10, 12)))
	return dir, v, versions(t, v)
}

func TestDamagedSector(t *testing.T) {
	long.Slow(t)
	original, before, stored := damageable(t)
	damages := map[string]func(f *memoryFile, at int){
		"zeros":      func(f *memoryFile, at int) { clear(f.content[at : at+slotBytes]) },
		"one bit":    func(f *memoryFile, at int) { f.content[at+17] ^= 4 },
		"noise":      func(f *memoryFile, at int) { copy(f.content[at:], content(uint64(at), slotBytes)) },
		"misplaced":  func(f *memoryFile, at int) { copy(f.content[at:at+slotBytes], f.content) },
		"unreadable": func(f *memoryFile, at int) { f.unreadable = map[int64]bool{int64(at / pageBytes): true} },
	}
	for how, damage := range damages {
		for name, f := range original.files {
			for at := 0; at < len(f.content); at += slotBytes {
				dir := original.clone()
				damage(dir.files[name], at)
				v := mustOpen(t, dir, 1<<20)
				require.Equal(t, before.identity, v.identity)
				hit := func(offset, n uint64) bool { // whether the damage touches a range of the file
					if how == "unreadable" {
						return uint64(at)/pageBytes >= offset/pageBytes && uint64(at)/pageBytes*pageBytes < offset+n
					}
					return uint64(at) >= offset && uint64(at) < offset+n
				}
				for p := range v.Pieces() {
					require.Contains(t, stored, p.Version)
				}
				for p := range before.Pieces() {
					r := before.record(p.PieceID)
					got, err := read(v, r.piece.PieceID, 0, r.piece.Bytes())
					switch {
					case err == nil:
						require.True(t, bytes.Equal(content(r.piece.Version, len(got)), got))
					case name == indexName:
						require.ErrorIs(t, err, protocol.ErrNotFound)
						require.True(t, slices.ContainsFunc(r.slots, func(s uint64) bool { return hit(s*slotBytes, slotBytes) }), "%s at %d", how, at)
					default:
						require.ErrorIs(t, err, protocol.ErrCorrupt)
						require.Equal(t, dataName, name)
						require.True(t, slices.ContainsFunc(r.extents, func(e extent) bool { return hit(e.first*pageBytes, e.pages*pageBytes) }))
					}
				}
				// The master deletes them all, also those that the volume has lost. Then the sector becomes readable again.
				require.NoError(t, v.Delete(ids(stored...)))
				dir.files[name].unreadable = nil
				require.Empty(t, slices.Collect(mustOpen(t, dir, 1<<20).Pieces()))
			}
		}
	}
}

func TestDamageInOneBlockSparesOtherRanges(t *testing.T) {
	dir := newMemoryDirectory()
	v := mustOpen(t, dir, 1<<20)
	p := put(t, v, 1, 3*blockBytes, 8)
	dir.files[dataName].content[blockBytes+5] ^= 1
	for block, want := range []error{nil, protocol.ErrCorrupt, nil} {
		_, err := read(v, p.PieceID, uint64(block)*blockBytes+100, 10)
		require.ErrorIs(t, err, want)
	}
}

func TestIdentityIsRepairedOrReplaced(t *testing.T) {
	dir, before, stored := damageable(t)
	for _, at := range []int{0, pageBytes, 0} {
		dir.files[volumeName].content[at+30] ^= 1
		require.Equal(t, stored, versions(t, mustOpen(t, dir, 1<<20)))
	}
	clear(dir.files[volumeName].content)
	v := mustOpen(t, dir, 1<<20)
	require.NotEqual(t, before.ID(), v.ID())
	require.Zero(t, v.records.Len())
}

func TestNewerFormatIsRefusedUntouched(t *testing.T) {
	dir, _, _ := damageable(t)
	second := dir.files[volumeName].content[pageBytes:]
	le.PutUint32(second[16:], formatVersion+1)
	le.PutUint32(second, wire.Checksum(0, second[4:slotBytes]))
	dir.before = func() error { t.Error("the volume was written"); return nil }
	_, err := open(dir, 0, quiet)
	require.ErrorContains(t, err, "format version 2")
}

func TestFullFileSystem(t *testing.T) {
	for limit := 20 << 10; limit < 200<<10; limit += 3 * pageBytes {
		dir := newMemoryDirectory()
		dir.limit = limit
		v := mustOpen(t, dir, 1<<30)
		var stored []uint64
		for {
			used := v.used
			if err := v.Put(sample(uint64(len(stored)+1), 5000, 1200)); err != nil {
				require.ErrorIs(t, err, protocol.ErrNoSpace)
				require.NotErrorIs(t, err, ErrIO)
				require.Equal(t, used, v.used)
				break
			}
			stored = append(stored, uint64(len(stored)+1))
		}
		require.Equal(t, stored, versions(t, mustOpen(t, dir.clone(), 1<<30)))
		dir.limit = 1
		require.NoError(t, v.SetPool(protocol.NewID()))
		require.NoError(t, v.Delete(ids(1)))
		put(t, v, 1000, 5000, 1200)
		require.Equal(t, append(stored[1:], 1000), versions(t, mustOpen(t, dir, 1<<30)))
		require.NoError(t, v.Reset())
	}
}

func TestEmptyVolumeOnAFullFileSystemFails(t *testing.T) {
	dir := newMemoryDirectory()
	v := mustOpen(t, dir, 1<<30)
	dir.limit = 1
	err := v.Put(sample(1, 5000, 1200))
	require.ErrorIs(t, err, protocol.ErrNoSpace)
	require.ErrorIs(t, err, ErrIO)
}

func TestFootprintsFitWhateverTheFragmentation(t *testing.T) {
	const pieces = 400
	dir, capacity := newMemoryDirectory(), pieces*Footprint(2, 1)
	v := mustOpen(t, dir, int64(capacity))
	var odd []uint64
	for version := range uint64(pieces) {
		put(t, v, version+1, 1, 1)
		if version%2 == 0 {
			odd = append(odd, version+1)
		}
	}
	require.ErrorIs(t, v.Put(sample(9999, 1, 1)), protocol.ErrNoSpace)
	require.NoError(t, v.Delete(ids(odd...)))
	size := capacity / 2
	for Footprint(101, size) > capacity/2 {
		size -= 100
	}
	p := put(t, v, 9999, int(size), 100)
	require.Greater(t, len(v.record(p.PieceID).extents), 100)
	require.LessOrEqual(t, uint64(len(dir.files[dataName].content)), capacity)
	require.Len(t, versions(t, mustOpen(t, dir, int64(capacity))), pieces/2+1)
}
