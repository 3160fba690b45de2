package disk

import (
	"bytes"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/raw"
)

var quiet = slog.New(slog.DiscardHandler)

// content returns the bytes of the test piece with a version.
func content(version uint64, n int) []byte {
	var seed [32]byte
	le.PutUint64(seed[:], version)
	b := make([]byte, n)
	_, _ = rand.NewChaCha8(seed).Read(b)
	return b
}

func sample(version uint64, n, keyBytes int) (protocol.Piece, []byte) {
	data := content(version, n)
	return protocol.Piece{
		PieceID: protocol.PieceID{Version: version}, Shape: protocol.Shape{Size: uint64(n), Stripe: protocol.MaxStripe},
		Tenant: []byte("t"), Key: content(^version, keyBytes), Checksum: wire.Checksum(0, data), Replicas: 1, Pin: info.NoPin,
	}, data
}

func put(t testing.TB, v *Volume, version uint64, n, keyBytes int) protocol.Piece {
	t.Helper()
	p, data := sample(version, n, keyBytes)
	require.NoError(t, v.Put(p, data))
	return p
}

func read(v *Volume, id protocol.PieceID, offset, n uint64) ([]byte, error) {
	buf := raw.Aligned(int(n) + Slack)
	start, err := v.Read(id, offset, n, buf)
	return buf[start:][:n], err
}

// versions checks the bytes of every piece, and returns their versions in order.
func versions(t testing.TB, v *Volume) (all []uint64) {
	t.Helper()
	for p := range v.Pieces() {
		got, err := read(v, p.PieceID, 0, p.Bytes())
		require.NoError(t, err, "version %d", p.Version)
		require.True(t, bytes.Equal(content(p.Version, len(got)), got), "version %d", p.Version)
		require.Equal(t, content(^p.Version, len(p.Key)), p.Key)
		all = append(all, p.Version)
	}
	slices.Sort(all)
	return all
}

func ids(versions ...uint64) (all []protocol.PieceID) {
	for _, version := range versions {
		all = append(all, protocol.PieceID{Version: version})
	}
	return all
}

func (v *Volume) Delete(ids []protocol.PieceID) error {
	for _, id := range ids {
		v.Forget(id)
	}
	return v.Flush()
}

func mustOpen(t testing.TB, dir directory, capacity int64) *Volume {
	t.Helper()
	v, err := open(dir, capacity, quiet)
	require.NoError(t, err)
	t.Cleanup(func() { _ = v.Close() })
	return v
}

func TestPiecesSurviveReopening(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "new", "disk")
	v, err := Open(dir, 0, nil)
	require.NoError(t, err)
	require.NotZero(t, v.Capacity())
	require.Zero(t, v.Pool())
	_, err = Open(dir, 0, quiet)
	require.ErrorContains(t, err, "another client")
	require.NoError(t, os.Mkdir(filepath.Join(dir, "master"), 0o700))

	id, pool := v.ID(), protocol.NewID()
	require.NoError(t, v.SetPool(pool))
	var want []protocol.Piece
	for i, n := range []int{1, 4095, 4096, blockBytes + 1, 3<<20 + 5, protocol.MaxStripe} {
		want = append(want, put(t, v, uint64(i+1), n, 1+i*819))
	}
	put(t, v, 1, 1, 1)
	put(t, v, 99, 100, 10)
	require.NoError(t, v.Delete(ids(99, 1234)))
	require.NoError(t, v.Close())

	v = mustOpen(t, osDirectory(dir), 1<<20)
	require.Equal(t, [2]protocol.ID{id, pool}, [2]protocol.ID{v.ID(), v.Pool()})
	require.ElementsMatch(t, want, slices.Collect(v.Pieces()))
	require.Len(t, versions(t, v), len(want))
	require.ErrorIs(t, v.Put(sample(100, 1, 1)), protocol.ErrNoSpace)

	require.NoError(t, v.Reset())
	require.NotEqual(t, id, v.ID())
	require.Zero(t, v.Pool())
	put(t, v, 100, 1, 1)
	require.NoError(t, v.Close())
	require.Equal(t, []uint64{100}, versions(t, mustOpen(t, osDirectory(dir), 0)))
	require.DirExists(t, filepath.Join(dir, "master"))
}

func TestRangesAndAlignments(t *testing.T) {
	v := mustOpen(t, osDirectory(t.TempDir()), 1<<30)
	const size = 2<<20 + 777
	for i, shift := range []int{0, 1, 64} {
		p, data := sample(uint64(i+1), size, 8)
		placed := raw.Aligned(size + shift)[shift:]
		copy(placed, data)
		require.NoError(t, v.Put(p, placed))
		for _, r := range [][2]uint64{{0, size}, {0, 1}, {size - 1, 1}, {size, 0}, {blockBytes - 1, 2}, {blockBytes, blockBytes}, {12345, 1 << 20}} {
			got, err := read(v, p.PieceID, r[0], r[1])
			require.NoError(t, err)
			require.True(t, bytes.Equal(data[r[0]:][:r[1]], got), "%v", r)
		}
	}
}

func TestDeletionsShareTheSyncsOfPuts(t *testing.T) {
	dir := newMemoryDirectory()
	v := mustOpen(t, dir, 1<<20)
	for version := range uint64(8) {
		put(t, v, 1+version, 100<<10, 10)
	}
	calls := 0
	dir.before = func() error { calls++; return nil }
	for _, id := range ids(1, 2, 3, 4, 5, 6, 7, 8) {
		v.Forget(id)
	}
	require.Zero(t, calls)
	put(t, v, 9, 900<<10, 10) // needs their space
	calls = 0
	require.NoError(t, v.Flush())
	require.Zero(t, calls)
	require.Equal(t, []uint64{9}, versions(t, mustOpen(t, dir.afterCrash(rand.New(rand.NewPCG(1, 2))), 1<<20)))
}

func TestBadArguments(t *testing.T) {
	v := mustOpen(t, osDirectory(t.TempDir()), 1<<20)
	p, data := sample(1, 100, 8)
	require.ErrorIs(t, v.Put(p, data[:99]), protocol.ErrInvalid)
	require.ErrorIs(t, v.Put(protocol.Piece{}, nil), protocol.ErrInvalid)
	require.ErrorIs(t, v.Put(p, make([]byte, 100)), protocol.ErrCorrupt)
	require.Zero(t, v.used)
	_, err := read(v, p.PieceID, 0, 1)
	require.ErrorIs(t, err, protocol.ErrNotFound)
	require.NoError(t, v.Put(p, data))
	_, err = read(v, p.PieceID, 100, 1)
	require.ErrorIs(t, err, protocol.ErrInvalid)
	_, err = v.Read(p.PieceID, 0, 100, make([]byte, 100))
	require.ErrorIs(t, err, protocol.ErrInvalid)
	require.NoError(t, v.Close())
	require.ErrorIs(t, v.Delete(ids(1)), os.ErrClosed)
}

// Readers race with deletions and the reuse of pages, in a volume that has room for little more than one piece of each writer.
func TestConcurrentReuse(t *testing.T) {
	const writers, rounds, size = 8, 30, 70_000
	v := mustOpen(t, osDirectory(t.TempDir()), int64(writers*Footprint(9, size)))
	var wg sync.WaitGroup
	for w := range uint64(writers) {
		wg.Go(func() {
			for round := range uint64(rounds) {
				p, data := sample(1+w*rounds+round, size-int(round)*2000, 8)
				var both sync.WaitGroup
				for range 2 {
					both.Go(func() { assert.NoError(t, v.Put(p, data)) })
				}
				both.Wait()
				wg.Go(func() {
					for {
						got, err := read(v, p.PieceID, 0, p.Bytes())
						if err != nil {
							assert.ErrorIs(t, err, protocol.ErrNotFound)
							return
						}
						assert.True(t, bytes.Equal(data, got))
					}
				})
				assert.NoError(t, v.Delete(ids(p.Version)))
			}
		})
	}
	wg.Wait()
	require.Zero(t, v.used)
	require.Equal(t, v.data.size, v.data.free.pages)
}

func BenchmarkOpen(b *testing.B) {
	const pieces = 100_000
	dir := osDirectory(b.TempDir())
	v := mustOpen(b, dir, 1<<30)
	var wg sync.WaitGroup
	for w := range uint64(250) {
		wg.Go(func() {
			for i := w; i < pieces; i += 250 {
				assert.NoError(b, v.Put(sample(i+1, 64, 150)), fmt.Sprint(i))
			}
		})
	}
	wg.Wait()
	for b.Loop() {
		require.NoError(b, v.Close())
		v = mustOpen(b, dir, 1<<30)
		require.Equal(b, pieces, v.records.Len())
	}
}

// BenchmarkMegabytes writes and reads 256 pieces of 1 MiB, 32 at a time.
func BenchmarkMegabytes(b *testing.B) {
	const callers, each = 32, 8
	v := mustOpen(b, osDirectory(b.TempDir()), 1<<30)
	p, data := sample(1, 1<<20, 150)
	buffers := make([][]byte, callers)
	for i := range buffers {
		buffers[i] = raw.Aligned(len(data) + Slack)
		copy(buffers[i], data)
	}
	all := func(b *testing.B, do func(p protocol.Piece, buf []byte) error) {
		b.SetBytes(callers * each << 20)
		var wg sync.WaitGroup
		for caller, buf := range buffers {
			wg.Go(func() {
				for p, i := p, 0; i < each; i++ {
					p.Version = uint64(1 + caller*each + i)
					assert.NoError(b, do(p, buf))
				}
			})
		}
		wg.Wait()
	}
	write := func(p protocol.Piece, buf []byte) error { return v.Put(p, buf[:len(data)]) }
	all(b, write)
	b.Run("write", func(b *testing.B) {
		for b.Loop() {
			for p := range v.Pieces() {
				v.Forget(p.PieceID)
			}
			require.NoError(b, v.Flush())
			all(b, write)
		}
	})
	b.Run("read", func(b *testing.B) {
		for b.Loop() {
			all(b, func(p protocol.Piece, buf []byte) error { _, err := v.Read(p.PieceID, 0, p.Size, buf); return err })
		}
	})
}

func TestOtherBytesUnderTheSameID(t *testing.T) {
	v, err := Open(t.TempDir(), 1<<20, nil)
	require.NoError(t, err)
	defer v.Close()
	p, data := sample(1, 100, 8)
	require.NoError(t, v.Put(p, data))
	require.NoError(t, v.Put(p, data))
	other, data := sample(2, 100, 8)
	other.PieceID = p.PieceID
	require.ErrorIs(t, v.Put(other, data), protocol.ErrInvalid)
}
