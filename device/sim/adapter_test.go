package sim

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
)

// scriptedAdapter runs its events only when the test says so.
type scriptedAdapter struct{ carried, reconnects, reports []func() }

func (a *scriptedAdapter) Carry(_ bool, _ int, f func()) { a.carried = append(a.carried, f) }
func (a *scriptedAdapter) Reconnect(f func())            { a.reconnects = append(a.reconnects, f) }
func (a *scriptedAdapter) Report(f func())               { a.reports = append(a.reports, f) }

// runAll runs the events of the lists until none is left.
func runAll(lists ...*[]func()) {
	for {
		i := slices.IndexFunc(lists, func(l *[]func()) bool { return len(*l) > 0 })
		if i < 0 {
			return
		}
		f := (*lists[i])[0]
		*lists[i] = (*lists[i])[1:]
		f()
	}
}

func TestAdapterRules(t *testing.T) {
	a, regions, src := new(scriptedAdapter), NewRegistry(1), bytes.Repeat([]byte{7}, 100)
	key, err := regions.Register(device.Span{Bytes: src}, device.RemoteRead)
	require.NoError(t, err)
	remote := NewRemote(regions, a)
	q, drained := remote.NewQueue(), remote.NewQueue()
	read := func(q device.Queue, id uint64, key device.Key) []byte {
		dst := make([]byte, len(src))
		q.Post(id, []device.Request{{Op: device.Read, Key: key, Local: dst}})
		return dst
	}
	poll := func() []device.Completion {
		done := make([]device.Completion, 8)
		return done[:q.Poll(done)]
	}

	// The completion comes after the bytes, and a revocation in between does not undo it.
	short, _ := regions.Register(device.Span{Bytes: src}, device.RemoteRead)
	dst := read(q, 1, short)
	runAll(&a.carried)
	require.Equal(t, src, dst)
	require.Empty(t, poll())
	regions.Revoke(short)
	runAll(&a.reports)
	require.Equal(t, []device.Completion{{ID: 1}}, poll())

	// A refusal holds up the reads that are under way, and later ones.
	read(q, 2, short)
	during := read(q, 3, key)
	runAll(&a.carried, &a.reports)
	later, never := read(q, 4, key), read(drained, 5, key)
	runAll(&a.carried, &a.reports)
	require.Empty(t, poll())
	require.NotEqual(t, src, during)
	require.Len(t, a.reconnects, 1)
	require.NoError(t, drained.Drain(t.Context()))
	runAll(&a.reconnects, &a.carried, &a.reports)
	require.Equal(t, []device.Completion{{ID: 2, Err: device.ErrKey}, {ID: 3}, {ID: 4}}, poll())
	require.Equal(t, [][]byte{src, src, make([]byte, len(src))}, [][]byte{during, later, never})
}
