package joinreport

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReport(t *testing.T) {
	path := filepath.Join(t.TempDir(), "report")
	t.Setenv("SERRY_JOIN_REPORT", path)
	Write(Joining)
	require.NoFileExists(t, path, "only the launcher creates a report")
	require.Equal(t, None, Read(path))

	require.NoError(t, os.WriteFile(path, nil, 0o600))
	for _, s := range []State{Joining, WorldEnded, NoQuorum, Joining, Failed, Joined} {
		Write(s)
		require.Equal(t, s, Read(path))
	}
	Write(WorldEnded)
	require.Equal(t, Joined, Read(path), "a later join does not undo the first")
}

func FuzzParse(f *testing.F) {
	f.Add("joining\nworld-ended\njoi")
	f.Fuzz(func(t *testing.T, report string) {
		require.Contains(t, []State{None, Joining, Joined, WorldEnded, NoQuorum, Failed}, parse(report))
		require.Equal(t, Joined, parse(report+"\njoined\n"))
		parseEnd(report)
		at, inOrder := parseEnd(report + "\nleft 7\n")
		require.True(t, inOrder && at.UnixNano() == 7)
	})
}

func TestOnlyTheLastMembershipEnds(t *testing.T) {
	path := filepath.Join(t.TempDir(), "report")
	t.Setenv("SERRY_JOIN_REPORT", path)
	require.NoError(t, os.WriteFile(path, nil, 0o600))
	worlds.Store(0)
	Write(Joined)
	Write(Joined)
	WriteEnd(false)
	at, _ := ReadEnd(path)
	require.Zero(t, at)
	WriteEnd(true)
	at, inOrder := ReadEnd(path)
	require.True(t, inOrder && !at.IsZero() && hasFinisher(filepath.Dir(path)))
	Write(Joining)
	require.False(t, hasFinisher(filepath.Dir(path)), "it has begun another world")
}
