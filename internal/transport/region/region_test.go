package region

import (
	"bytes"
	"math"
	"os"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
)

func TestResolve(t *testing.T) {
	table, b := NewTable(), []byte("0123456789")
	key, err := table.Register(device.Span{Bytes: b}, device.RemoteRead)
	require.NoError(t, err)
	got, err := table.Resolve(key, 2, 3, device.RemoteRead)
	require.NoError(t, err)
	require.Equal(t, "234", string(got))

	for _, r := range [][2]uint64{{8, 3}, {11, 0}, {math.MaxUint64, 2}, {2, math.MaxUint64}} {
		_, err = table.Resolve(key, r[0], r[1], device.RemoteRead)
		require.ErrorIs(t, err, device.ErrRange, r)
	}
	_, err = table.Resolve(key, 0, 1, device.RemoteWrite)
	require.ErrorIs(t, err, device.ErrAccess)

	table.Revoke(key)
	table.Revoke(key)
	again, err := table.Register(device.Span{Bytes: b}, device.RemoteRead)
	require.NoError(t, err)
	require.Equal(t, key.ID, again.ID)
	for _, k := range []device.Key{key, {}, {ID: 1, Secret: again.Secret}, {ID: math.MaxUint64, Secret: 1}} {
		_, err = table.Resolve(k, 0, 1, device.RemoteRead)
		require.ErrorIs(t, err, device.ErrKey, k)
	}
	_, err = table.Register(device.Span{}, device.RemoteRead)
	require.ErrorContains(t, err, "empty")
}

func TestRegisterDoesNotAllocate(t *testing.T) {
	table, b := NewTable(), make([]byte, 8)
	require.Zero(t, testing.AllocsPerRun(100, func() {
		key, _ := table.Register(device.Span{Bytes: b}, device.RemoteRead)
		table.Revoke(key)
	}))
}

func viewOf(t *testing.T, table *Table) *View {
	token, err := cma.Self()
	if err != nil {
		t.Skip(err)
	}
	p := cma.Probe(os.Getpid(), token)
	if p.Err() != nil {
		t.Skip(p.Err())
	}
	return NewView(p, table.Address())
}

func TestViewReadsEveryPage(t *testing.T) {
	table := NewTable()
	view := viewOf(t, table)
	for i := range 3 * pageSlots {
		key, err := table.Register(device.Span{Bytes: []byte{0, byte(i), byte(i >> 8)}}, device.RemoteRead)
		require.NoError(t, err)
		got := make([]byte, 2)
		_, err = view.Read([][]byte{got}, []Range{{key, 1, 2}})
		require.NoError(t, err)
		require.Equal(t, []byte{byte(i), byte(i >> 8)}, got)

		index, err := view.Read([][]byte{got, got}, []Range{{key, 1, 2}, {key, 1, 3}})
		require.ErrorIs(t, err, device.ErrRange)
		require.Equal(t, 1, index)
	}
	_, err := view.Read([][]byte{{0}}, []Range{{device.Key{ID: 9 * pageSlots, Secret: 1}, 0, 1}})
	require.ErrorIs(t, err, device.ErrKey)
}

func TestViewNeverReturnsTheNextOwnersBytes(t *testing.T) {
	table := NewTable()
	view := viewOf(t, table)
	b, got := make([]byte, 1<<20), make([]byte, 1<<20)
	mine := bytes.Repeat([]byte{1}, len(b))
	for range 100 {
		copy(b, mine)
		key, err := table.Register(device.Span{Bytes: b}, device.RemoteRead)
		require.NoError(t, err)
		var owner sync.WaitGroup
		owner.Go(func() {
			table.Revoke(key)
			for i := len(b) - 1; i >= 0; i -= 512 {
				b[i] = 2
			}
		})
		for err == nil {
			_, err = view.Read([][]byte{got}, []Range{{key, 0, uint64(len(b))}})
			require.Equal(t, -1, bytes.IndexByte(got, 2))
		}
		require.ErrorIs(t, err, device.ErrKey)
		owner.Wait()
	}
}

func TestWithdrawnPermitCopiesNothing(t *testing.T) {
	permit, err := cma.NewPermit()
	if err != nil {
		t.Skip(err)
	}
	defer permit.Free()
	p := cma.Probe(os.Getpid(), permit.Token)
	if p.Err() != nil {
		t.Skip(p.Err())
	}
	src, got := bytes.Clone([]byte("data")), make([]byte, 4)
	table := NewTable()
	_, err = table.Register(device.Span{Bytes: src}, device.RemoteRead) // keeps src off the stack
	require.NoError(t, err)
	permit.Withdraw()
	require.ErrorIs(t, p.Gather([][]byte{got}, []uint64{cma.Addr(src)}), cma.ErrFault)
	require.Equal(t, make([]byte, 4), got)
}
