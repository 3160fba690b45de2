package pg

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A replacement has its rank's groups in the order in which the others created them, including groups that only some of them are in. Its
// new groups follow those.
func TestOrderOfGroups(t *testing.T) {
	links(t, func(t *testing.T, cfg Config) {
		for victim := range 3 {
			t.Run(fmt.Sprint(victim), func(t *testing.T) {
				cfg.HeartbeatLimit = 200 * time.Millisecond
				ws := worlds(t, 3, cfg)
				ctx := within(t, 60*time.Second)
				o := Options{SlotBytes: 4096, Timeout: 10 * time.Second}
				var made [3][]uint64 // each rank's group IDs, in the order in which the program created them
				sub := func(w *World, from *Group, slots ...int) *Group {
					g, err := from.Sub(ctx, slots, o)
					require.NoError(t, err)
					if g != nil {
						made[w.Rank()] = append(made[w.Rank()], g.ID())
					}
					return g
				}
				next, last := (victim+1)%3, (victim+2)%3
				program := func(w *World) {
					for k := range 3 {
						g := sub(w, w.Group, victim, next)
						if g != nil { // the third rank is not a member of these groups
							sub(w, sub(w, g, victim, next), victim)
							if k == 1 {
								sub(w, g, next, victim)
							}
						}
						sub(w, w.Group, victim, last)
						sub(w, w.Group, 0, 1, 2)
						sub(w, w.Group, victim)
					}
				}
				all(t, ws, func(w *World) error { program(w); return nil })
				var want []uint64 // the victim's groups that have another member
				for _, id := range made[victim] {
					if slices.Contains(made[next], id) || slices.Contains(made[last], id) {
						want = append(want, id)
					}
				}
				_ = ws[victim].Close()
				rejoined(t, ctx, ws, victim, cfg)
				check := func() {
					for r, w := range ws {
						var ids []uint64
						for _, g := range w.Groups()[1:] {
							ids = append(ids, g.ID())
						}
						if r == victim {
							require.Equal(t, want, ids)
						} else {
							require.Equal(t, made[r], ids)
						}
					}
				}
				check()
				for r := range made {
					made[r] = slices.Clone(made[r])
				}
				n := len(made[victim])
				all(t, ws, func(w *World) error { program(w); return nil })
				want = append(want, made[victim][n:]...)
				check()
			})
		}
	})
}

// Groups with the same creation time are ordered by ID, in whatever order they are added.
func TestOrderOfTies(t *testing.T) {
	w := &World{groups: newGroupDirectory()}
	for _, x := range [][2]uint64{{1, 0}, {9, 2}, {5, 2}, {7, 1}, {6, 2}, {2, 3}} {
		w.groups.add(&Group{groupCore: groupCore{id: x[0]}}, x[1])
	}
	require.Equal(t, []uint64{1, 7, 5, 6, 9, 2}, w.groups.order)
	require.Equal(t, uint64(3), w.groups.advanceClock(0))
	require.Equal(t, uint64(8), w.groups.advanceClock(8))
	w.groups.remove(5)
	w.groups.add(&Group{groupCore: groupCore{id: 4}}, 2)
	require.Equal(t, []uint64{1, 7, 4, 6, 9, 2}, w.groups.order)
	require.Len(t, w.groups.created, 6)
}

func sampleAttach() *World {
	w := &World{groups: newGroupDirectory()}
	w.groups.add(&Group{groupCore: groupCore{id: worldID, opts: Options{}.withDefaults(4096)}}, 0)
	w.groups.add(&Group{groupCore: groupCore{id: 1 << 62, opts: Options{Mode: Raise, Depth: 3}.withDefaults(4096)}, nameUse: 2, forEP: epState{inherited: []byte("placement")}}, 1<<40)
	w.groups.get(1 << 62).forEP.hosts.Store(&[]uint64{7, 0, 1 << 63})
	return w
}

func TestAttach(t *testing.T) {
	losses := map[uint64][]*RankLost{1 << 62: {{Slots: []int{1, 700}, Epoch: 9, Why: "rank 1 died"}, {Slots: []int{1, 3}, Epoch: 10, Why: "two died"}}}
	b, err := sampleAttach().encodeAttach(losses, []byte("step 5"))
	require.NoError(t, err)
	got, user, err := decodeAttach(b)
	require.NoError(t, err)
	require.Equal(t, "step 5", string(user))
	require.Equal(t, map[uint64]groupRecord{
		worldID: {opts: Options{}.withDefaults(4096)},
		1 << 62: {createdAt: 1 << 40, use: 2, opts: Options{Mode: Raise, Depth: 3}.withDefaults(4096),
			loss:  &RankLost{Slots: []int{1, 3, 700}, Epoch: 10, Why: "the last of several losses: two died"},
			hosts: []uint64{7, 0, 1 << 63}, state: []byte("placement")},
	}, got)
	for i := range len(b) - len("step 5") {
		_, _, err := decodeAttach(b[:i])
		require.ErrorContains(t, err, "cannot decode", i)
	}
}

// Decoding attached state must not panic, or allocate for lengths that the input does not contain.
func FuzzAttach(f *testing.F) {
	for _, losses := range []map[uint64][]*RankLost{nil, {1 << 62: {{Slots: []int{1}, Epoch: 9, Why: "died"}}}} {
		b, err := sampleAttach().encodeAttach(losses, []byte("x"))
		require.NoError(f, err)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, user, err := decodeAttach(b)
		if err == nil && len(m)*(24+optionsBytes)+len(user) > len(b) {
			t.Fatalf("%d groups and %d bytes of %d", len(m), len(user), len(b))
		}
	})
}
