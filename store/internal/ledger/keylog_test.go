package ledger

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

var memoryID, diskID = protocol.ID{3}, protocol.ID{4}

// loggedOwner is a ledger with one owner, whose memory and disk are mounted, and the journal of that ledger.
type loggedOwner struct {
	*Ledger
	t       testing.TB
	records map[string][]byte
	history []journal.Change
}

// newLoggedOwner has the key "built" in the log's filter, "added" in a later record, and "last" in no record yet.
func newLoggedOwner(t testing.TB) *loggedOwner {
	o := &loggedOwner{t: t, records: map[string][]byte{}}
	o.restart()
	memory := o.Admit(memoryID, protocol.ID{}, protocol.MountInfo{}, []byte("owner"))
	disk := o.Admit(diskID, protocol.ID{}, protocol.MountInfo{Disk: true}, []byte("owner"))
	o.SetPath(disk, "/mnt/disk")
	o.Mounted(memory)
	o.Mounted(disk)
	require.True(t, o.BeginRebuild(func(*Segment) int { return 1 }))
	disk.Rebuild(hashOf("built"))
	o.EndRebuild()
	memory.LogKey(hashOf("added"))
	o.FlushKeys()
	o.write()
	memory.LogKey(hashOf("last"))
	return o
}

func (o *loggedOwner) write() {
	changes := o.Changes()
	apply(o.records, changes)
	o.Written(changes, nil)
	o.history = append(o.history, changes...)
}

func (o *loggedOwner) restart() {
	var err error
	o.Ledger, err = Load(o.records)
	require.NoError(o.t, err)
	o.MaxTombstones = 100
	o.write()
}

// put changes keys as a catalog does, and gives up what the ledger asks for. It returns the IDs of those segments.
func (o *loggedOwner) put(keys ...string) (givenUp []protocol.ID) {
	for _, key := range keys {
		o.NoteChange(hashOf(key))
		if o.MayHold(hashOf(key)) {
			o.AddTombstone(hashOf(key), 100)
		}
		for _, s := range o.Collect(0, func(*Segment) bool { return true }) {
			o.Forget(s.Segment, false)
			givenUp = append(givenUp, s.ID)
		}
		o.write()
	}
	return givenUp
}

// kept returns the keys whose old values the disk would keep if it returned.
func (o *loggedOwner) kept(keys ...string) []string {
	disk := o.segments[diskID]
	return slices.DeleteFunc(keys, func(key string) bool { return !o.Covers(disk, hashOf(key)) || stale(o.Ledger, disk, key, 99) })
}

func otherKeys(n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprint("other", i))
	}
	return keys
}

func TestDiskOutlastsAnyNumberOfPutsAfterACrash(t *testing.T) {
	o := newLoggedOwner(t)
	o.restart()
	require.Equal(t, []protocol.ID{memoryID}, o.put(slices.Concat([]string{"early"}, otherKeys(1000), []string{"late", "built"})...))
	require.Less(t, o.Tombstones(), 5)
	require.Equal(t, []string{"added", "last"}, o.kept("built", "added", "last", "early", "late"))
	o.restart()
	require.Equal(t, []string{"added"}, o.kept("built", "added", "last", "early", "late"))
}

// Whichever write is the last, a key that was changed must not return.
func TestBindingSurvivesACrashAfterAnyChange(t *testing.T) {
	o := newLoggedOwner(t)
	o.restart()
	o.put("last", "built")
	records, from := maps.Clone(o.records), len(o.history)
	o.put(otherKeys(110)...)
	for _, c := range o.history[from:] {
		apply(records, []journal.Change{c})
		next := &loggedOwner{t: t, records: maps.Clone(records)}
		next.restart()
		require.Equal(t, []string{"added"}, next.kept("built", "added", "last"), "after the change of %s", c.Name)
	}
}

func TestPutsLeaveTombstonesUntilTheBindingIsDurable(t *testing.T) {
	o := newLoggedOwner(t)
	o.restart()
	o.Forget(o.segments[memoryID], true)
	o.bind(o.segments[diskID])
	require.True(t, o.MayHold(hashOf("last")))
	o.write()
	require.False(t, o.MayHold(hashOf("last")))
}

func TestUpsertsOfOneKeyCountOnce(t *testing.T) {
	o := newLoggedOwner(t)
	disk := o.segments[diskID]
	o.Left(disk, o.OwnerFilter(disk), nil, 0)
	o.Forget(o.segments[memoryID], true)
	require.Empty(t, o.put(slices.Repeat([]string{"built"}, 1000)...))
	o.restart()
	require.Equal(t, []string{"added", "last"}, o.kept("built", "added", "last"))
}

func TestDiskThatLeftFirstCoversLaterKeysInMemory(t *testing.T) {
	o := newLoggedOwner(t)
	memory, disk := o.segments[memoryID], o.segments[diskID]
	o.Left(disk, o.OwnerFilter(disk), nil, 0)
	memory.LogKey(hashOf("later"))
	o.Left(memory, nil, nil, 0)
	o.write()
	o.restart()
	require.Equal(t, []string{"built", "added", "last", "later"}, o.kept("built", "added", "last", "later", "never there"))
}

func TestLogsAreRebuiltAndDeleted(t *testing.T) {
	o, pieces := newLoggedOwner(t), func(*Segment) int { return 1 }
	logRecords := func() int {
		o.write()
		return len(slices.DeleteFunc(slices.Collect(maps.Keys(o.records)), func(name string) bool { return !strings.HasPrefix(name, keysPrefix) }))
	}
	require.False(t, o.BeginRebuild(pieces))
	for _, key := range otherKeys(minLogRoom + 100) {
		o.segments[diskID].LogKey(hashOf(key))
	}
	o.FlushKeys()
	require.Equal(t, 3, logRecords())
	require.True(t, o.BeginRebuild(pieces))
	o.segments[diskID].LogKey(hashOf("meanwhile"))
	o.EndRebuild()
	require.Equal(t, 1, logRecords())
	require.True(t, o.OwnerFilter(o.segments[diskID]).contains(hashOf("meanwhile")))
	o.Forget(o.segments[diskID], true)
	o.FlushKeys()
	require.Zero(t, logRecords())
}

// The fixture is compressed with gzip, because its filter is mostly zeros.
func TestLogOfKeysLoadsForGood(t *testing.T) {
	if *writeFixture != "" {
		j, err := journal.OpenDir(*writeFixture + "-keys")
		require.NoError(t, err)
		require.NoError(t, j.Apply(t.Context(), newLoggedOwner(t).history))
		require.NoError(t, j.Close())
	}
	packed, err := os.ReadFile("testdata/format2-keys/state.db.gz")
	require.NoError(t, err)
	r, err := gzip.NewReader(bytes.NewReader(packed))
	require.NoError(t, err)
	state, err := io.ReadAll(r)
	require.NoError(t, err)
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, journal.FileName), state, 0o600))
	o := &loggedOwner{t: t, records: recordsIn(t, dir)}
	o.restart()
	o.put(otherKeys(200)...)
	o.restart()
	require.Equal(t, "/mnt/disk", o.segments[diskID].Path)
	require.Equal(t, []string{"built", "added"}, o.kept("built", "added", "last"))
}

func TestTombstonesEndSoonAfterACrashUnlessPinsAreAtStake(t *testing.T) {
	for _, pinned := range []bool{false, true} {
		o := newLoggedOwner(t)
		if pinned {
			o.LogPin(o.segments[memoryID])
			o.write()
		}
		o.restart()
		o.Forget(o.segments[memoryID], true)
		require.Empty(t, o.Collect(bindTime, func(*Segment) bool { return true }))
		o.write()
		require.Equal(t, pinned, o.MayHold(hashOf("new")))
		require.True(t, o.MayHold(hashOf("built")) && o.MayHold(hashOf("added")))
		require.True(t, o.Covers(o.segments[diskID], hashOf("last")))
	}
}
