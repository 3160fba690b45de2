package journal

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/harness"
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

func TestEtcd(t *testing.T) {
	members, err := harness.StartEtcd(t.Context(), nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	defer members[0].Kill()
	e, err := NewElection(harness.EtcdURL(members), "a/b")
	require.NoError(t, err)
	defer e.Close()
	_, err = e.Leader(t.Context())
	require.ErrorIs(t, err, ErrNoLeader)
	first, err := e.Campaign(t.Context(), "first")
	require.NoError(t, err)
	defer first.Close()
	want := fill(t, first)

	_, err = e.client.Revoke(t.Context(), first.(*term).lease)
	require.NoError(t, err)
	second, err := e.Campaign(t.Context(), "second")
	require.NoError(t, err)
	defer second.Close()
	require.Error(t, first.Apply(t.Context(), []Change{{"late", []byte("x")}}))
	require.False(t, first.Valid())
	got, err := second.Load(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, got)
}
