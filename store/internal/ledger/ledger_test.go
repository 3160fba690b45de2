package ledger

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"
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
	l.AddTombstone(hashOf("removed"), 100)
	l.AddWipe(Wipe{"t", regexp.MustCompile("^w"), 100})
	return l, s
}

func apply(records map[string][]byte, changes []journal.Change) {
	for _, c := range changes {
		records[c.Name] = c.Value
		if c.Value == nil {
			delete(records, c.Name)
		}
	}
}

func stale(l *Ledger, s *Segment, key string, version uint64) bool {
	return l.Stale(s, hashOf(key), &protocol.Piece{PieceID: protocol.PieceID{Version: version}, Tenant: []byte("t"), Key: []byte(key)})
}

// Every format that was released must load for good.
func TestFormats(t *testing.T) {
	if *writeFixture != "" {
		l, _ := withAbsentDisk(t)
		j, err := journal.OpenDir(*writeFixture)
		require.NoError(t, err)
		require.NoError(t, j.Apply(t.Context(), l.Changes()))
		require.NoError(t, j.Close())
	}
	for format := 1; format <= Format; format++ {
		records := fixture(t, format)
		l, err := Load(records)
		require.NoError(t, err)
		checkFixture(t, l)
		l, _ = Load(records)
		for _, c := range l.Changes() { // a migration may be cut short after any change
			apply(records, []journal.Change{c})
			l, err = Load(records)
			require.NoError(t, err)
			checkFixture(t, l)
		}
		require.NotContains(t, string(records[segmentPrefix+protocol.ID{1}.String()]), `"wipes"`)
	}
}

func fixture(t *testing.T, format int) map[string][]byte {
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(filepath.Join("testdata", fmt.Sprint("format", format)))))
	return recordsIn(t, dir)
}

func recordsIn(t *testing.T, dir string) map[string][]byte {
	j, err := journal.OpenDir(dir)
	require.NoError(t, err)
	defer j.Close()
	records, err := j.Load(t.Context())
	require.NoError(t, err)
	return records
}

func checkFixture(t *testing.T, l *Ledger) {
	require.Equal(t, map[string]int64{"t": 1000}, l.Quotas)
	require.Greater(t, l.NextVersion(), uint64(1<<36))
	require.True(t, l.MayHold(hashOf("kept")))
	require.False(t, l.MayHold(hashOf("never there")))
	s := l.Admit(protocol.ID{1}, l.Pool, protocol.MountInfo{Disk: true}, nil)
	for key, want := range map[string]bool{"kept": false, "removed": true, "wiped": true} {
		require.Equal(t, want, stale(l, s, key, 99), key)
		require.False(t, stale(l, s, key, 100), key)
	}
}

// Format 1 could have a wipe of all keys for one segment, in place of many.
func TestMigratedWipesStayWithTheirSegments(t *testing.T) {
	records := fixture(t, 1)
	records[segmentPrefix+protocol.ID{2}.String()] = []byte(`{"wipes": [{"tenant": "t", "pattern": "", "version": 200}]}`)
	for range 2 {
		l, err := Load(records)
		require.NoError(t, err)
		require.False(t, stale(l, l.segments[protocol.ID{1}], "kept", 1))
		require.True(t, stale(l, l.segments[protocol.ID{2}], "kept", 1))
		apply(records, l.Changes())
	}
}

func TestManyWipesRemoveOnlyWhatMatches(t *testing.T) {
	l, s := withAbsentDisk(t)
	present := l.Admit(protocol.ID{2}, protocol.ID{}, protocol.MountInfo{}, nil)
	l.Mounted(present)
	records, written := map[string][]byte{}, 0
	apply(records, l.Changes())
	l.next = 100
	for n := range 2000 {
		l.AddWipe(Wipe{[]string{"t", fmt.Sprint("tenant", n)}[n%2], regexp.MustCompile(fmt.Sprintf("^request-%d/", n%1500)), l.NextVersion()})
		changes := l.Changes()
		for _, c := range changes {
			written += len(c.Value)
		}
		apply(records, changes)
	}
	require.Less(t, written, 2000*64)
	l, err := Load(records)
	require.NoError(t, err)
	s, present = l.segments[s.ID], l.segments[present.ID]
	for key, want := range map[string]bool{"pinned": false, "request-0/a": true, "request-1/a": false, "request-1498/": true, "a/request-0/": false} {
		require.Equal(t, want, stale(l, s, key, 1), key)
		require.False(t, stale(l, present, key, 1), key)
	}

	l.Mounted(s)
	l.CaughtUp(s, l.Stamp())
	l.Collect(0, func(*Segment) bool { return false })
	apply(records, l.Changes())
	for name := range records {
		require.NotContains(t, name, wipePrefix)
	}
}

// The index of literals must agree with the patterns themselves.
func FuzzWipe(f *testing.F) {
	for _, pattern := range []string{"", "^ab", "b$", "(?i)AB", "(?m)^b", "^(a)(b)", "a|c", "^a*b", "a.b", "\uFFFD", "^$", `\bb`, "a?^b", "^é"} {
		for _, key := range []string{"ab", "b", "a\nb", "a\xffb", "éab"} {
			f.Add(pattern, key)
		}
	}
	f.Fuzz(func(t *testing.T, pattern, key string) {
		if re, err := regexp.Compile(pattern); err == nil {
			l, _ := Load(nil)
			s := l.Admit(protocol.ID{1}, protocol.ID{}, protocol.MountInfo{}, nil)
			l.AddWipe(Wipe{"t", re, 2})
			require.Equal(t, re.MatchString(key), stale(l, s, key, 1))
			require.True(t, Prefilter(re)([]byte(key)) || !re.MatchString(key))
		}
	})
}

func TestSingleTombstonesAreSmallWrites(t *testing.T) {
	l, _ := withAbsentDisk(t)
	l.Changes()
	records := map[string][]byte{}
	for hash := range uint64(1000) {
		l.AddTombstone(hash, 1)
		changes := l.Changes()
		require.Len(t, changes, 2) // with the revision
		require.LessOrEqual(t, len(changes[0].Value), 8+16*smallBatch)
		apply(records, changes)
	}
	require.LessOrEqual(t, len(records), 1000/smallBatch+2)
}

func TestTooManyWipesGiveUpTheOldestAbsence(t *testing.T) {
	away := func(*Segment) bool { return true }
	l, s := withAbsentDisk(t)
	l.Admit(protocol.ID{2}, protocol.ID{}, protocol.MountInfo{}, nil)
	l.next = 100
	pattern, tenant := regexp.MustCompile("x"), strings.Repeat("t", MaxWipeBytes/4)
	for n := range 4 {
		require.Empty(t, l.Collect(0, away))
		l.AddWipe(Wipe{fmt.Sprint(tenant, n), pattern, l.NextVersion()})
	}
	require.Equal(t, []Expired{{s, "it has missed more than 32 MiB of removals by pattern"}}, l.Collect(0, away))
}

func TestLaterFormatIsRefused(t *testing.T) {
	_, err := Load(map[string][]byte{poolName: []byte(`{"format": 3}`)})
	require.ErrorContains(t, err, "use a later release")
}

func TestAbsentSegmentIsGivenUp(t *testing.T) {
	away := func(*Segment) bool { return true }
	l, s := withAbsentDisk(t)
	l.MaxTombstones = 100
	require.Empty(t, l.Collect(DiskRetention, away))
	require.Equal(t, []Expired{{s, "it has been away for 168h0m0s"}}, l.Collect(DiskRetention+1, away))
	for n := range l.MaxTombstones {
		s.filter.Add(hashOf(fmt.Sprint(n)))
		l.AddTombstone(hashOf(fmt.Sprint(n)), 1)
	}
	require.Equal(t, []Expired{{s, "it has missed more than 100 removals"}}, l.Collect(0, away))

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
	changes := append(l.Changes(), newLoggedOwner(f).history...)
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
			l.MaxTombstones = 1
			for _, s := range l.Absent() {
				l.bind(s)
			}
			require.NotEmpty(t, l.Changes())
		}
	})
}

func TestRevisionsExposeAnOlderCopy(t *testing.T) {
	records := map[string][]byte{}
	start := func(records map[string][]byte) *Ledger {
		l, err := Load(records)
		require.NoError(t, err)
		apply(records, l.Changes())
		l.Written(nil, nil)
		return l
	}
	l := start(records)
	backup, known := maps.Clone(records), l.Revision()
	l.AddTombstone(1, 1)
	apply(records, l.Changes())
	l.Written(nil, nil)
	later := start(records)
	lost, version := []uint64{l.Revision(), later.Revision()}, later.NextVersion()
	for range 3 {
		older, newest := start(backup), start(records)
		require.False(t, older.LacksRevision(l.Pool, known))
		require.False(t, newest.LacksVersion(version))
		for _, revision := range lost {
			require.True(t, older.LacksRevision(l.Pool, revision))
			require.False(t, older.LacksRevision(protocol.ID{1}, revision))
			require.False(t, newest.LacksRevision(l.Pool, revision))
		}
	}
}

// The owners of a pool that an earlier release ran have no revisions.
func TestVersionsExposeAnOlderCopyOfFormat1(t *testing.T) {
	l, err := Load(fixture(t, 1))
	require.NoError(t, err)
	require.False(t, l.LacksRevision(l.Pool, 2))
	require.False(t, l.LacksVersion(versionBlock))
	require.True(t, l.LacksVersion(versionBlock+1))
}

// An owner that stops without a master writes its memory to its disk, with the values whose removals that memory has missed.
func TestDiskAnswersForTheMemoryOfItsOwner(t *testing.T) {
	for _, mountsFirst := range []bool{false, true} {
		l, err := Load(nil)
		require.NoError(t, err)
		memory := l.Admit(protocol.ID{1}, protocol.ID{}, protocol.MountInfo{}, []byte("owner"))
		disk := l.Admit(protocol.ID{2}, protocol.ID{}, protocol.MountInfo{Disk: true}, []byte("owner"))
		l.Mounted(memory)
		l.Mounted(disk)
		l.Left(memory, nil, nil, 0)
		l.AddTombstone(hashOf("removed"), 100)
		l.AddWipe(Wipe{"t", regexp.MustCompile("^w"), 100})
		l.CaughtUp(disk, l.Stamp())
		l.Left(disk, nil, nil, 0)
		if mountsFirst {
			l.Admit(disk.ID, l.Pool, disk.MountInfo, []byte("its successor"))
		}
		l.Forget(memory, true)
		l.Collect(0, func(*Segment) bool { return true })
		require.True(t, stale(l, disk, "removed", 99))
		require.True(t, stale(l, disk, "wiped", 99))
		require.False(t, stale(l, disk, "kept", 99))

		l.Mounted(disk)
		l.CaughtUp(disk, l.Stamp())
		l.Collect(0, func(*Segment) bool { return true })
		require.False(t, l.Tombstones() > 0 || l.Lagging())
	}
}
