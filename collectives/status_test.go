package collectives

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/slots"
)

// alone returns one member of a group with the world ranks 2, 5 and 9. The other members never arrive.
func alone(t testing.TB, depth int, done uint64) (*Comm, []byte) {
	s := Shape{Size: 3, SlotBytes: 4096, Depth: depth, Lanes: 1}
	mem := make([]byte, dirBytes+s.Bytes()+pageBytes)
	a, err := NewArena(mem, func(int) error { return nil }, s)
	require.NoError(t, err)
	c, err := New(Config{Group: 0xabc, Rank: 1, Slots: []int{2, 5, 9}, Arena: a, Words: make([]byte, WordsBytes), Shape: s}, 3, done,
		[]Member{{Rank: 0, Slot: 2, Inc: 1, Send: func(*device.Frame) error { return nil }}, {Rank: 1, Slot: 5, Inc: 1, Arena: mem}})
	require.NoError(t, err)
	return c, mem
}

func TestLook(t *testing.T) {
	for _, done := range []uint64{0, 1<<30 - 2, 1<<40 + 7} { // including sequence numbers at which the stamp wraps around
		c, mem := alone(t, 4, done)
		look := func() Seen {
			xs, err := Look(bytes.NewReader(mem), int64(len(mem)))
			require.NoError(t, err)
			require.Len(t, xs, 1)
			return xs[0]
		}
		want := Seen{Group: 0xabc, Epoch: 3, From: done, Slots: slots.Of(2, 5, 9), Active: slots.Of(2, 5), Entered: done, Done: done}
		require.Equal(t, want, look())

		o := Op{Call: Call{Kind: AllReduce, DType: dtype.I64, Reduce: dtype.Sum, In: make([]byte, 16), Out: make([]byte, 16)}}
		require.NoError(t, c.Start(&o, done+1, c.Current()))
		c.Step(&o, true)
		want.Entered, want.Kind, want.Bytes = done+1, AllReduce, 16
		require.Equal(t, want, look())

		c.ShowWait(done+1, 1, 5*time.Second, slots.Of(2))
		c.ShowMessage(77, 2, time.Minute)
		c.Owe(done + 1)
		want.Owes = done + 1
		want.Waits = Wait{done + 1, 1, slots.Of(2), 5 * time.Second}
		want.Messages = Wait{77, 0, slots.Of(9), time.Minute}
		require.Equal(t, want, look())
		c.ShowWait(0, 0, 0, slots.Set{})
		c.ShowMessage(0, 0, 0)
		require.Zero(t, look().Waits.Seq)
		require.Zero(t, look().Messages.Seq)

		// The operation was cut off: the rank has not arrived in the new version.
		c.Install(4, done, []Member{{Rank: 1, Slot: 5, Inc: 1, Arena: mem}}, "why")
		want = Seen{Group: 0xabc, Epoch: 4, From: done, Failed: true, Slots: want.Slots, Active: slots.Of(5), Entered: done, Done: done}
		got := look()
		got.Waits, got.Messages = Wait{}, Wait{}
		require.Equal(t, want, got)
	}
}

// running is an arena whose rank advances, by a call of step, before each read.
type running struct {
	mem  []byte
	step func()
}

func (r running) ReadAt(b []byte, off int64) (int, error) {
	r.step()
	return bytes.NewReader(r.mem).ReadAt(b, off)
}

// A rank that completes operations between any two reads of Look is still shown in a state that it has been in.
func TestLookAtRunningRank(t *testing.T) {
	for burst := 1; burst <= 5; burst++ {
		for first := range 16 {
			for _, reads := range []int{1, 2, 12} {
				c, mem := alone(t, 2, 0)
				c.Install(4, 0, []Member{{Rank: 1, Slot: 5, Inc: 1, Arena: mem}}, "")
				var seq uint64
				reduce := func() {
					seq++
					o := Op{Call: Call{Kind: AllReduce, DType: dtype.I64, Reduce: dtype.Sum, In: make([]byte, 8), Out: make([]byte, 8)}}
					require.NoError(t, c.Start(&o, seq, c.Current()))
					c.Step(&o, true)
					require.Equal(t, seq, c.Done())
				}
				reduce()
				read := 0
				xs, err := Look(running{mem, func() {
					for i := 0; i < burst && read >= first && read < first+reads; i++ {
						reduce()
					}
					read++
				}}, int64(len(mem)))
				require.NoError(t, err)
				what := fmt.Sprintf("%d operations before each of %d reads from read %d", burst, reads, first)
				require.Equal(t, xs[0].Entered, xs[0].Done, what)
				require.Positive(t, xs[0].Done, what)
				require.LessOrEqual(t, xs[0].Done, seq, what)
				require.Equal(t, AllReduce, xs[0].Kind, what)
			}
		}
	}
}

// FuzzLook reads arenas with arbitrary contents.
func FuzzLook(f *testing.F) {
	_, mem := alone(f, 2, 0)
	f.Add(uint16(8), uint64(dirBytes+statusBytes), uint16(16), uint64(4096))
	f.Add(uint16(24), uint64(1)<<62, uint16(0), uint64(1))
	f.Add(uint16(dirBytes), uint64(0), uint16(24), uint64(1024<<32|2<<24|0xffff))
	f.Fuzz(func(t *testing.T, at uint16, x uint64, at2 uint16, y uint64) {
		b := bytes.Clone(mem)
		binary.LittleEndian.PutUint64(b[at:], x)
		binary.LittleEndian.PutUint64(b[at2:], y)
		_, _ = Look(bytes.NewReader(b), int64(len(b)))
	})
}
