package journal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/cluster/etcdclient"
	"github.com/serry-project/serry/internal/testing/harness"
)

// fill returns what a journal should hold afterwards.
func fill(t *testing.T, j Journal) map[string][]byte {
	want, changes := map[string][]byte{}, []Change{{"gone", []byte("x")}, {"gone", nil}}
	for i := range 300 {
		c := Change{fmt.Sprint("record/", i), bytes.Repeat([]byte{byte(i)}, 1+i/297*(MaxValue-1))}
		want[c.Name], changes = c.Value, append(changes, Change{c.Name, []byte("old")}, c)
	}
	require.NoError(t, j.Apply(t.Context(), changes))
	return want
}

func load(t *testing.T, dir string) (map[string][]byte, error) {
	j, err := OpenDir(dir)
	if err != nil {
		return nil, err
	}
	defer j.Close()
	return j.Load(t.Context())
}

func TestDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "new")
	j, err := OpenDir(dir)
	require.NoError(t, err)
	want := fill(t, j)
	_, err = OpenDir(dir)
	require.ErrorContains(t, err, "another master uses")
	require.NoError(t, j.Close())
	got, err := load(t, dir)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

// A damaged journal must not pass for an earlier one, which would lack tombstones.
func TestDamageIsNoticed(t *testing.T) {
	dir := t.TempDir()
	j, err := OpenDir(dir)
	require.NoError(t, err)
	want := map[string][]byte{}
	for i := range 3 {
		c := Change{fmt.Sprint(i), bytes.Repeat([]byte{byte(i)}, 1500)}
		want[c.Name] = c.Value
		require.NoError(t, j.Apply(t.Context(), []Change{c}))
	}
	require.NoError(t, j.Close())
	intact, err := os.ReadFile(filepath.Join(dir, FileName))
	require.NoError(t, err)
	noticed := 0
	for at := 0; at < len(intact); at += 512 {
		for _, filler := range []byte{0, 0xa5} {
			dir, content := t.TempDir(), bytes.Clone(intact)
			copy(content[at:], bytes.Repeat([]byte{filler}, 512))
			require.NoError(t, os.WriteFile(filepath.Join(dir, FileName), content, 0o600))
			if got, err := load(t, dir); err != nil {
				require.ErrorContains(t, err, "is damaged")
				noticed++
			} else {
				require.True(t, assert.ObjectsAreEqual(want, got), "sector %d", at/512)
			}
		}
	}
	require.Positive(t, noticed)
	for _, size := range []int64{5000, 0} {
		require.NoError(t, os.Truncate(filepath.Join(dir, FileName), size))
		_, err := load(t, dir)
		require.ErrorContains(t, err, "is damaged")
	}
}

// startEtcd returns the address of an etcd, and a client of its own library.
func startEtcd(t *testing.T) (string, *clientv3.Client) {
	members, err := harness.StartEtcd(t.Context(), nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	admin, err := clientv3.New(clientv3.Config{Endpoints: []string{members[0].Addr}})
	require.NoError(t, err)
	t.Cleanup(func() { _ = admin.Close() })
	return members[0].Addr, admin
}

func elect(t *testing.T, url string) *term {
	client, err := etcdclient.Open(url)
	require.NoError(t, err)
	t.Cleanup(client.Close)
	var j Journal
	require.Eventually(t, func() bool {
		j, _ = NewElection(client, "a/b").Campaign(t.Context(), "address", slog.Default())
		return j != nil
	}, time.Minute, time.Millisecond)
	t.Cleanup(func() { _ = j.Close() })
	return j.(*term)
}

func TestEtcd(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	address, admin := startEtcd(t)
	silent, err := net.Listen("tcp", "127.0.0.1:0") // a member that hangs
	require.NoError(t, err)
	defer silent.Close()
	first := elect(t, silent.Addr().String()+","+address)
	require.Equal(t, "serry/store/a%2Fb/records/", first.records, "stored state has this name")
	want := fill(t, first)

	// A write that fails leaves the master in office, and is resumed.
	ended, cancel := context.WithCancel(ctx)
	cancel()
	want["resumed"] = []byte("x")
	require.Error(t, first.Apply(ended, []Change{{"resumed", []byte("x")}}))
	require.NoError(t, first.Apply(ctx, []Change{{"resumed", []byte("x")}}))

	// The copy of a transaction that arrives late changes nothing.
	first.sent, first.confirmed = first.sent-1, first.confirmed-1
	require.NoError(t, first.Apply(ctx, []Change{{"resumed", []byte("copy")}}))

	_, err = admin.Revoke(ctx, first.lease)
	require.NoError(t, err)
	_, err = first.Leader(ctx)
	require.ErrorIs(t, err, ErrNoLeader)
	second := elect(t, address)
	require.Error(t, first.Apply(ctx, []Change{{"late", []byte("x")}}))
	require.False(t, first.Valid())
	got, err := second.Load(ctx)
	require.NoError(t, err)
	require.Equal(t, want, got)

	// etcd goes back to a snapshot of this term.
	require.NoError(t, second.Apply(ctx, []Change{{"lost", []byte("x")}}))
	_, err = admin.Put(ctx, second.sequence, sequenceText(1))
	require.NoError(t, err)
	require.ErrorIs(t, second.Apply(ctx, []Change{{"next", []byte("x")}}), errDeposed)
}

func TestFailedWriteIsNotRepeatedFromItsStart(t *testing.T) {
	t.Parallel()
	address, admin := startEtcd(t)
	j := elect(t, address)
	changes := []Change{{"a", []byte("1")}, {"a", nil}, {"too large", make([]byte, 1800<<10)}}
	require.ErrorIs(t, j.Apply(t.Context(), changes), rpctypes.ErrRequestTooLarge)
	before, err := admin.Get(t.Context(), j.records+"a")
	require.NoError(t, err)
	require.Error(t, j.Apply(t.Context(), changes))
	after, err := admin.Get(t.Context(), j.records+"a")
	require.NoError(t, err)
	require.Equal(t, before.Kvs, after.Kvs)
}

func TestHistoryIsCompacted(t *testing.T) {
	t.Parallel()
	address, admin := startEtcd(t)
	j := elect(t, address+"/prefix")
	require.Eventually(t, func() bool {
		_ = j.Apply(t.Context(), []Change{{"a", make([]byte, minHistory/4)}})
		_, err := admin.Get(t.Context(), "prefix/store/a%2Fb/leader", clientv3.WithRev(j.revision))
		return errors.Is(err, rpctypes.ErrCompacted)
	}, time.Minute, 10*time.Millisecond)
	got, err := j.Load(t.Context())
	require.NoError(t, err)
	require.Len(t, got["a"], minHistory/4)
}
