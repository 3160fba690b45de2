package disk

import (
	"bytes"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

var writeFixture = flag.String("write-fixture", "", "a new directory for the fixture of a new format version; old fixtures never change")

var fixturePool = protocol.ID([]byte("the fixture pool"))

// fixturePieces has a record of one slot and one of several, a later stripe, and each pin.
func fixturePieces() (pieces []protocol.Piece, values [][]byte) {
	values = [][]byte{[]byte("x"), bytes.Repeat([]byte("0123456789"), 900), []byte("the last stripe")}
	pieces = []protocol.Piece{
		{PieceID: protocol.PieceID{Version: 1}, Shape: protocol.Shape{Size: 1, Stripe: 1}, Tenant: []byte{}, Key: []byte("../\x00\xff"), Replicas: 1, Pin: info.NoPin},
		{PieceID: protocol.PieceID{Version: 1 << 40}, Shape: protocol.Shape{Size: 9000, Stripe: 1 << 20}, Tenant: []byte("default"),
			Key: bytes.Repeat([]byte("key "), 300), Group: 77, Replicas: 2, Pin: info.SoftPin, PinSeconds: 1800},
		{PieceID: protocol.PieceID{Version: 3, Index: 2}, Shape: protocol.Shape{Size: 2<<20 + 15, Stripe: 1 << 20}, Tenant: []byte("b"),
			Key: []byte("weights"), Replicas: 8, Pin: info.HardPin},
	}
	for i := range pieces {
		pieces[i].Checksum = wire.Checksum(0, values[i])
	}
	return pieces, values
}

func TestFixture(t *testing.T) {
	pieces, values := fixturePieces()
	if *writeFixture != "" {
		v := mustOpen(t, osDirectory(*writeFixture), 1<<20)
		require.NoError(t, v.SetPool(fixturePool))
		put(t, v, 9, 10, 10)
		require.NoError(t, v.Put(pieces[0], values[0]))
		require.NoError(t, v.Delete(ids(9)))
		v.data.limit = 0 // The next piece gets the freed page and two more.
		require.NoError(t, v.Put(pieces[1], values[1]))
		require.NoError(t, v.Put(pieces[2], values[2]))
		put(t, v, 10, 10, 10)
		require.NoError(t, v.Delete(ids(10)))
	}
	dir := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(dir, os.DirFS("testdata/v1")))
	v := mustOpen(t, osDirectory(dir), 0)
	require.Equal(t, fixturePool, v.Pool())
	require.ElementsMatch(t, pieces, slices.Collect(v.Pieces()))
	require.Len(t, v.record(pieces[1].PieceID).extents, 2)
	for i, p := range pieces {
		got, err := read(v, p.PieceID, 0, p.Bytes())
		require.NoError(t, err)
		require.Equal(t, values[i], got)
	}
}

// FuzzOpen opens an arbitrary index. With sealed, its slots get valid checksums, so that the fuzzer reaches the records.
func FuzzOpen(f *testing.F) {
	original := newMemoryDirectory()
	for _, name := range []string{volumeName, indexName, dataName} {
		b, err := os.ReadFile(filepath.Join("testdata/v1", name))
		require.NoError(f, err)
		original.files[name] = &memoryFile{content: b}
	}
	id, _, _ := decodeIdentity(original.files[volumeName].content)
	index := original.files[indexName].content
	f.Add(index, false)
	f.Add(index[:700], true)
	f.Add(slices.Concat(index, index), true)
	f.Fuzz(func(t *testing.T, index []byte, sealed bool) {
		dir := original.clone()
		index = bytes.Clone(index)
		for at := 0; sealed && at+slotBytes <= len(index); at += slotBytes {
			le.PutUint32(index[at:], slotSum(id.id, uint64(at/slotBytes), index[at:]))
		}
		dir.files[indexName].content = index
		_, _, _ = decodeIdentity(index)
		v := mustOpen(t, dir, 1<<40)
		p := put(t, v, 123456789, 10_000, 600)
		for p := range v.Pieces() {
			if got, err := read(v, p.PieceID, 0, p.Bytes()); err == nil {
				require.Equal(t, p.Checksum, wire.Checksum(0, got))
			} else {
				require.ErrorIs(t, err, protocol.ErrCorrupt)
			}
		}
		require.NoError(t, v.Delete([]protocol.PieceID{p.PieceID}))
		require.ElementsMatch(t, slices.Collect(v.Pieces()), slices.Collect(mustOpen(t, dir, 1<<40).Pieces()))
	})
}
