package weights

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/weights/rollout"
)

func TestUnmappedTensorsAreErrors(t *testing.T) {
	memory, err := unix.Mmap(-1, 0, all[0].Bytes(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	require.NoError(t, err)
	defer func() { require.NoError(t, unix.Munmap(memory)) }()
	p := trainer(t, all, 0, 1)
	w := start(t, config(t, p.addr()), all)
	require.NoError(t, w.Rebind([][]byte{memory, w.data[1], nil}))
	w.data[0] = memory
	require.NoError(t, publish(p, 1, 1))
	w.update(1, 1)

	require.NoError(t, unix.Mprotect(memory, unix.PROT_NONE))
	require.ErrorIs(t, p.Write(0, memory), errFreed)
	require.NoError(t, publish(p, 2, 2))
	require.NoError(t, w.stage(2), "without deltas")
	require.ErrorIs(t, start(t, config(t, w.addr()), all).stage(1), ErrNoHolder)
	require.ErrorIs(t, w.Switch(w.Status().Vote, nil), errFreed)
	require.Zero(t, w.Status().Current)

	require.NoError(t, unix.Mprotect(memory, unix.PROT_READ|unix.PROT_WRITE))
	w.update(0, 2)
}

func TestEmptiedTensorsAreLoadedAgain(t *testing.T) {
	p := trainer(t, all, 0, 1)
	w := start(t, config(t, p.addr()), all)
	require.NoError(t, publish(p, 1, 1))
	w.update(0, 1)
	require.NoError(t, publish(p, 2, 2))
	require.NoError(t, w.stage(2))
	w.Discard()
	require.Equal(t, 1.0, start(t, config(t, w.addr()), part(3, 5, 900, 700)).update(1, 1), "from the program's memory")

	w.update(0, 2)
	p.Close()
	clear(w.data[0])
	w.update(0, 2)
	w.data[0][len(w.data[0])-1]++
	w.update(2, 2)
}

func TestTiedTensorsTravelOnce(t *testing.T) {
	list := []rollout.Slice{all[0], all[0]}
	list[1].Name = "head"
	p := trainer(t, list, 0, 1)
	one, two := contents(all, 1)[0], contents(all, 2)[0]
	send := func(number uint64, data ...[]byte) {
		require.NoError(t, p.Rebind(data))
		require.NoError(t, p.Write(0, data[0]))
		require.NoError(t, p.Write(1, data[1]))
		require.NoError(t, p.Publish(ctx, number))
	}
	open := func(data ...[]byte) *worker {
		r, err := NewReceiver(config(t, p.addr()), list, data)
		require.NoError(t, err)
		t.Cleanup(r.Close)
		return &worker{Receiver: r, data: data}
	}
	shared := make([]byte, len(one))
	untied, tied := open(make([]byte, len(one)), make([]byte, len(one))), open(shared, shared)
	send(1, one, one)
	require.Len(t, p.staging.own, len(one))
	for _, w := range []*worker{untied, tied} {
		require.NoError(t, w.stage(1))
		require.EqualValues(t, len(one), w.Status().Received)
		require.NoError(t, w.Switch(w.Status().Vote, nil))
		require.True(t, slices.Equal(one, w.data[0]) && slices.Equal(one, w.data[1]))
	}
	send(2, one, two)
	require.NoError(t, untied.stage(2))
	require.NoError(t, untied.Switch(untied.Status().Vote, nil))
	require.True(t, slices.Equal(one, untied.data[0]) && slices.Equal(two, untied.data[1]))
	require.ErrorContains(t, tied.stage(2), `"matrix" and "head" are tied here`)
}

func TestATrainerKeepsWhatIsBeingFetched(t *testing.T) {
	p, held := trainer(t, all, 0, 1), make(chan struct{})
	require.NoError(t, publish(p, 1, 1))
	p.intercept(func(int64) { <-held })
	w := start(t, config(t, p.addr()), all)
	for version := uint64(2); version <= 4; version++ {
		number, err := w.Fetch(ctx, 0, limit)
		require.NoError(t, err)
		require.EqualValues(t, 1, number)
		require.NoError(t, publish(p, version, version))
	}
	close(held)
	require.NoError(t, w.Wait(ctx))
	require.NoError(t, w.Switch(w.Status().Vote, nil))
	w.has(1)
	w.update(0, 4)
	require.NoError(t, publish(p, 5, 5))
	require.Empty(t, p.kept)
	require.Less(t, w.update(0, 5), 0.02)
}
