package ledger

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

var writeFixture = flag.String("write-fixture", "", "write the fixture of the current format into this directory")

func hashOf(key string) uint64 { return KeyHash(TenantHash([]byte("t")), []byte(key)) }

// withAbsentDisk returns a ledger whose disk has three keys, and has missed the removal of two.
func withAbsentDisk(t testing.TB) (*Ledger, *Segment) {
	l, err := Load(nil)
	require.NoError(t, err)
	l.SetQuota("t", 1000)
	s, filter := l.Admit(protocol.ID{1}, protocol.ID{}, protocol.MountInfo{Name: "owner", Disk: true, Size: 1 << 30}, nil), NewFilter(3)
	l.Mounted(s)
	for _, key := range []string{"kept", "removed", "wiped"} {
		filter.Add(hashOf(key))
	}
	l.Left(s, filter, nil, 0)
	l.Bury(hashOf("removed"), 100)
	l.AddWipe(Wipe{"t", regexp.MustCompile("^w"), 100})
	return l, s
}

// Every format that was released must load for good.
func TestFormat1(t *testing.T) {
	if *writeFixture != "" {
		l, _ := withAbsentDisk(t)
		j, err := journal.OpenDir(*writeFixture)
		require.NoError(t, err)
		require.NoError(t, j.Apply(t.Context(), l.Changes()))
		require.NoError(t, j.Close())
	}
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(filepath.Join("testdata", "format1"))))
	j, err := journal.OpenDir(dir)
	require.NoError(t, err)
	defer j.Close()
	records, err := j.Load(t.Context())
	require.NoError(t, err)
	l, err := Load(records)
	require.NoError(t, err)

	require.Equal(t, map[string]int64{"t": 1000}, l.Quotas)
	require.Greater(t, l.NextVersion(), uint64(1<<36))
	require.True(t, l.MayHold(hashOf("kept")))
	require.False(t, l.MayHold(hashOf("never there")))
	s := l.Admit(protocol.ID{1}, l.Pool, protocol.MountInfo{Disk: true}, nil)
	for key, stale := range map[string]bool{"kept": false, "removed": true, "wiped": true} {
		p := protocol.Piece{PieceID: protocol.PieceID{Version: 99}, Tenant: []byte("t"), Key: []byte(key)}
		require.Equal(t, stale, l.Stale(s, hashOf(key), &p), key)
		p.Version = 100
		require.False(t, l.Stale(s, hashOf(key), &p), key)
	}
}

func TestLaterFormatIsRefused(t *testing.T) {
	_, err := Load(map[string][]byte{poolName: []byte(`{"format": 2}`)})
	require.ErrorContains(t, err, "use a later release")
}

func TestAbsentSegmentIsGivenUp(t *testing.T) {
	away := func(*Segment) bool { return true }
	l, s := withAbsentDisk(t)
	require.Empty(t, l.Collect(DiskRetention, away))
	require.Equal(t, []*Segment{s}, l.Collect(DiskRetention+1, away))
	for hash := range uint64(MaxTombstones) {
		l.Bury(hash, 1)
	}
	require.Equal(t, []*Segment{s}, l.Collect(0, away))

	l.Forget(s, false)
	require.Nil(t, l.Admit(s.ID, l.Pool, s.MountInfo, nil))
	require.True(t, l.MayHold(hashOf("kept")), "a crash would bring the segment back")
	l.Written(l.Changes(), nil)
	require.False(t, l.MayHold(hashOf("kept")))
	l.Collect(0, away)
	require.Zero(t, l.Tombstones())
}

func FuzzLoad(f *testing.F) {
	l, _ := withAbsentDisk(f)
	changes := l.Changes()
	for _, c := range changes {
		f.Add(c.Name, c.Value)
	}
	f.Fuzz(func(t *testing.T, name string, value []byte) {
		records := map[string][]byte{}
		for _, c := range append(changes[:len(changes):len(changes)], journal.Change{Name: name, Value: value}) {
			records[c.Name] = c.Value
		}
		if l, err := Load(records); err == nil {
			l.MayHold(1)
			require.NotEmpty(t, l.Changes())
		}
	})
}
