package demux

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
)

type sender [16]byte

func (s *sender) Nonce() [16]byte { return *s }

// world is a gate in front of groups that record their frames.
type world struct {
	Gate
	groups Groups
	got    []string
}

func newWorld() *world {
	w := &world{}
	w.Gate = Gate{Deliver: w.groups.Frame, Expects: func(Sender) bool { return true }, Limit: 1 << 20}
	return w
}

func (w *world) add(id uint64, slots ...int) {
	w.groups.Add(id, slots, func(rank int, f *device.Frame) {
		w.got = append(w.got, fmt.Sprintf("group %d rank %d inc %d: %s", id, rank, f.Inc, f.Payload))
	})
}

func (w *world) send(from *sender, group uint64, text string) {
	f := device.Frame{Payload: []byte(text)}
	f.Group, f.Inc = group, 99
	w.Frame(from, &f)
	clear(f.Payload) // the link reuses it
}

func TestEarlyFramesKeepTheirOrder(t *testing.T) {
	w, a := newWorld(), &sender{1}
	w.send(a, 7, "before the view")
	w.Admit(*a, fault.ID{Slot: 5, Inc: 2})
	w.send(a, 7, "before the group")
	require.Empty(t, w.got)
	w.add(7, 0, 5)
	w.send(a, 7, "after both")
	require.Equal(t, []string{"group 7 rank 1 inc 2: before the view", "group 7 rank 1 inc 2: before the group", "group 7 rank 1 inc 2: after both"}, w.got)
}

func TestFencing(t *testing.T) {
	w, a, b := newWorld(), &sender{1}, &sender{2}
	w.Admit(*a, fault.ID{Slot: 1, Inc: 1})
	w.Admit(*b, fault.ID{Slot: 9, Inc: 1})
	w.add(1, 0, 1)
	w.add(2, 0, 2)
	w.add(3, 0, 1)
	w.send(a, 2, "not in the group")
	w.send(b, 2, "beyond its slots")
	w.groups.Remove(3)
	w.send(a, 3, "to a removed group")
	require.Empty(t, w.groups.early)

	w.Drop(*a)
	w.Expects = func(Sender) bool { return false }
	w.send(a, 1, "evicted")
	require.Zero(t, w.Buffered(*a))
	w.Close()
	w.Admit(*a, fault.ID{Slot: 1, Inc: 2})
	w.send(a, 1, "after the end")
	require.Empty(t, w.got)
}

func TestDeliveryAllocatesNothing(t *testing.T) {
	w, a, n := newWorld(), &sender{1}, 0
	w.Admit(*a, fault.ID{Slot: 1, Inc: 1})
	w.groups.Add(0, []int{0, 1}, func(int, *device.Frame) { n++ })
	f := new(device.Frame)
	require.Zero(t, testing.AllocsPerRun(10, func() { w.Frame(a, f) }))
	require.Equal(t, 11, n)
}
