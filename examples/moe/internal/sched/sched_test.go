package sched

import (
	"slices"
	"testing"

	"github.com/serry-project/serry/ep/route"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

const vocab, contextLen = 100, 1000

func spec(id uint64, prompt, maxTokens int) Spec {
	return Spec{ID: id, Prompt: make([]int32, prompt), MaxTokens: maxTokens}
}

// step schedules and commits one step. The token at each position of an output is that position, modulo vocab. Before it
// come the steps without rows in which caches are restored, each to half of what was lost.
func step(s *State, l *Limits) *Plan {
	p := new(Plan)
	var preempted []*Request
	for s.Schedule(l, p, false); p.Restoring > 0; s.Schedule(l, p, false) {
		preempted = append(preempted, p.Preempted...)
		for _, rp := range p.Ranks {
			for _, r := range rp.Restoring {
				r.Restored(r.Lost / 2)
			}
		}
	}
	p.Preempted = append(p.Preempted, preempted...)
	for _, rp := range p.Ranks {
		for _, c := range rp.Chunks {
			s.Commit(c, Result{Token: int32(len(c.Request.Output) % vocab)})
		}
	}
	return p
}

func owners(s *State) (ranks []int) {
	for _, r := range s.Requests {
		ranks = append(ranks, r.Owner)
	}
	return ranks
}

// Under random arrivals, cancellations, deaths and joins, the limits hold, running requests stay where they are, a copy
// of the state decides the same, and every request that is not cancelled finishes.
func TestScheduleUnderChurn(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		l := &Limits{
			Rows: rapid.IntRange(8, 40).Draw(t, "rows"), PrefillRows: rapid.IntRange(4, 8).Draw(t, "replay"),
			KVPages: rapid.IntRange(0, 40).Draw(t, "pages"), PageTokens: 16,
		}
		s := &State{Active: []int{0, 1, 2}}
		open := map[uint64]*Request{}
		checkedStep := func() {
			before := map[*Request]int{}
			for _, r := range s.Requests {
				before[r] = r.Owner
			}
			done, p := s.Done(), step(s, l)
			if done != (p.Rows == 0) {
				t.Fatalf("a step of %d rows, done is %v", p.Rows, done)
			}
			pages := map[int]int{}
			for r, owner := range before {
				if owner != Queued && r.Owner != owner && !slices.Contains(p.Preempted, r) {
					t.Fatalf("request %d moved from rank %d to %d", r.ID, owner, r.Owner)
				}
				pages[r.Owner] += l.pages(r.Cached)
			}
			for _, rp := range p.Ranks {
				if rp.Rows > l.Rows || l.KVPages > 0 && pages[rp.Rank] > l.KVPages {
					t.Fatalf("rank %d has %d rows and %d pages", rp.Rank, rp.Rows, pages[rp.Rank])
				}
			}
		}
		for id := range uint64(rapid.IntRange(1, 25).Draw(t, "events")) {
			switch rapid.IntRange(0, 4).Draw(t, "event") {
			case 0, 1:
				if sp := spec(id, rapid.IntRange(1, 100).Draw(t, "prompt"), rapid.IntRange(1, 400).Draw(t, "max")); l.Fits(&sp) {
					s.Apply(Command{Submit: &sp})
					open[id] = s.Requests[len(s.Requests)-1]
				}
			case 2:
				victim := rapid.Uint64Range(0, id).Draw(t, "cancel")
				s.Apply(Command{Cancel: &victim})
				delete(open, victim)
			case 3:
				active := rapid.SampledFrom([][]int{{0}, {1, 2}, {0, 2}, {0, 1, 2}}).Draw(t, "active")
				s.SetActive(active, active[:rapid.IntRange(0, 1).Draw(t, "joined")])
			case 4:
				twin, err := Decode(s.Encode(nil), vocab, contextLen)
				require.NoError(t, err)
				step(twin, l)
				checkedStep()
				require.Equal(t, s.Encode(nil), twin.Encode(nil))
			}
			for range rapid.IntRange(0, 30).Draw(t, "steps") {
				checkedStep()
			}
		}
		for n := 0; !s.Done(); n++ {
			require.Less(t, n, 50000, "the requests do not finish")
			checkedStep()
		}
		require.Empty(t, s.Requests)
		for _, r := range open {
			require.Equal(t, Length, r.Finish)
			require.Len(t, r.Output, r.MaxTokens)
		}
	})
}

func TestReplacementTakesItsShareOfABatch(t *testing.T) {
	l, s := &Limits{Rows: 32, PrefillRows: 32, PageTokens: 1, Rebalance: true}, &State{Active: []int{1, 2}}
	for id := range uint64(6) {
		s.Add(spec(id, 5, 100))
	}
	step(s, l)
	s.SetActive([]int{0, 1, 2}, []int{0})
	require.Len(t, step(s, l).Preempted, 2)
	require.Equal(t, []int{1, 2, 1, 2, 0, 0}, owners(s))
	require.Empty(t, step(s, l).Preempted)
}

func TestReplacementGetsNewRequestsOnly(t *testing.T) {
	l, s := &Limits{Rows: 32, PrefillRows: 8, PageTokens: 1}, &State{Active: []int{0, 1}}
	for id := range uint64(4) {
		s.Add(spec(id, 5, 100))
	}
	step(s, l)
	require.Equal(t, []int{0, 1, 0, 1}, owners(s))
	require.Equal(t, []Orphans{{Rank: 0, IDs: []uint64{0, 2}}}, s.SetActive([]int{1}, nil))
	step(s, l)
	require.Empty(t, s.SetActive([]int{0, 1}, []int{0}))
	s.Add(spec(4, 5, 100))
	step(s, l)
	require.Equal(t, []int{1, 1, 1, 1, 0}, owners(s))

	// A rank that was replaced between two steps has lost its caches too.
	require.Equal(t, []Orphans{{Rank: 0, IDs: []uint64{4}}}, s.SetActive([]int{0, 1}, []int{0}))
	require.Zero(t, s.Requests[4].Cached)
}

func TestReplayIsBoundedWhileOthersDecode(t *testing.T) {
	l, s := &Limits{Rows: 64, PrefillRows: 8, PageTokens: 1}, &State{Active: []int{0, 1}}
	s.Add(spec(0, 60, 100))
	s.Add(spec(1, 60, 3))
	require.Equal(t, 120, step(s, l).Rows)
	s.SetActive([]int{1}, nil)
	require.Equal(t, 1+8, step(s, l).Rows)
	require.Equal(t, 1+8, step(s, l).Rows)
	require.Equal(t, 61-30-16, step(s, l).Rows, "request 1 has finished, so nobody waits for the replay")
}

func TestPrefillIsBoundedWhileOthersDecode(t *testing.T) {
	l, s := &Limits{Rows: 64, PrefillRows: 8, PageTokens: 1}, &State{Active: []int{0, 1}}
	s.Add(spec(0, 60, 3))
	require.Equal(t, 60, step(s, l).Rows)
	s.Add(spec(1, 200, 100))
	require.Equal(t, 1+8, step(s, l).Rows, "the prompt is on another rank than the stream")
	s.Add(spec(2, 200, 100))
	require.Equal(t, 1+8+8, step(s, l).Rows)
	require.Equal(t, 64+64, step(s, l).Rows, "request 0 has finished, so nobody waits for the prompts")
}

func TestOthersDecodeWhileACacheIsRestored(t *testing.T) {
	l, s, p := &Limits{Rows: 64, PrefillRows: 8, PageTokens: 1}, &State{Active: []int{0, 1, 2}}, new(Plan)
	for id := range uint64(3) {
		s.Add(spec(id, 60, 100))
	}
	step(s, l)
	orphan := s.Requests[0]
	s.SetActive([]int{1, 2}, nil)
	for _, rows := range []int{0, 2, 2} {
		s.Schedule(l, p, false)
		require.Equal(t, rows, p.Rows)
		require.Equal(t, []*Request{orphan}, p.Of(1).Restoring)
	}
	s.SetActive([]int{2}, nil) // its new owner dies too
	s.Schedule(l, p, false)
	require.Equal(t, 2, p.Restoring)
	require.Equal(t, 60, orphan.Lost)
	orphan.Restored(60)
	s.Schedule(l, p, false)
	require.Equal(t, []Chunk{{orphan, 60, 61, true}, {s.Requests[2], 60, 61, true}}, p.Of(2).Chunks)
}

func TestKVLimitQueuesAndPreempts(t *testing.T) {
	l, s := &Limits{Rows: 64, PrefillRows: 64, KVPages: 60, PageTokens: 10}, &State{Active: []int{0}}
	require.True(t, l.Fits(new(spec(0, 101, 500))))
	require.False(t, l.Fits(new(spec(0, 102, 500))))
	for id := range uint64(3) {
		s.Add(spec(id, 10, 500))
	}
	require.Equal(t, 1, step(s, l).Waiting)
	for len(step(s, l).Preempted) == 0 {
	}
	require.Equal(t, []int{0, Queued, Queued}, owners(s))
	require.Equal(t, 301, s.Requests[1].Len())
}

func TestStopToken(t *testing.T) {
	l, s := &Limits{Rows: 8, PageTokens: 1}, &State{Active: []int{0}, Keep: true}
	s.Add(Spec{Prompt: []int32{1}, MaxTokens: 10, Stop: []int32{2}})
	for !s.Done() {
		step(s, l)
	}
	require.Equal(t, []int32{0, 1, 2}, s.Requests[0].Output)
	require.Equal(t, Stopped, s.Requests[0].Finish)
	require.Len(t, s.Requests[0].Hashes, 3)
}

func TestCheck(t *testing.T) {
	for want, s := range map[string]Spec{
		"prompt is empty":     spec(0, 0, 1),
		"nothing to generate": spec(0, 1, 0),
		"exceed the context":  spec(0, contextLen, 1),
		"outside the vocab":   {Prompt: []int32{vocab}, MaxTokens: 1},
	} {
		require.ErrorContains(t, s.Check(vocab, contextLen), want)
	}
}

// Any state that Decode accepts can be scheduled.
func FuzzDecode(f *testing.F) {
	l, s := &Limits{Rows: 4, PrefillRows: 2, KVPages: 100, PageTokens: 4}, &State{Active: []int{0, 2}}
	s.Add(spec(1, 3, 5))
	s.Add(spec(2, 9, 5))
	step(s, l)
	f.Add(s.Encode(nil))
	f.Add(s.Encode(nil)[:30])
	f.Fuzz(func(t *testing.T, b []byte) {
		if s, err := Decode(b, vocab, contextLen); err == nil {
			step(s, l)
			_, err = Decode(s.Encode(nil), vocab, contextLen)
			require.NoError(t, err)
		}
	})
}

// Aliases keep their experts, reach a live holder, and without balancing reach the same holder from every rank.
func TestRouter(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		ranks := rapid.IntRange(1, 6).Draw(t, "ranks")
		p, err := route.Contiguous(16, ranks, rapid.IntRange(1, ranks).Draw(t, "replicas"))
		require.NoError(t, err)
		p.Partial = true
		for _, e := range rapid.SliceOf(rapid.IntRange(0, 15)).Draw(t, "experts with a replica less") {
			p.Replicas[e] = p.Replicas[e][:max(0, len(p.Replicas[e])-1)]
		}
		var active route.Ranks
		for _, r := range rapid.SliceOfN(rapid.IntRange(0, ranks-1), 1, 12).Draw(t, "active") {
			active.Add(r)
		}
		experts, balance := rapid.SliceOf(rapid.Int32Range(0, 15)).Draw(t, "experts"), rapid.Bool().Draw(t, "balance")
		for _, rank := range active.Slots() {
			r, ids := NewRouter(p, rank), slices.Clone(experts)
			require.NoError(t, r.Aliases.Validate())
			r.SetActive(active)
			require.Equal(t, p.Lost(active) == nil, r.Covered())
			r.Route(ids, balance)
			for i, e := range experts {
				require.Equal(t, int(e), r.Expert(int(ids[i])))
				live := slices.DeleteFunc(slices.Clone(p.Replicas[e]), func(h int) bool { return !active.Has(h) })
				if !balance && len(live) > 0 {
					live = live[:1]
				}
				if len(live) > 0 {
					require.Contains(t, live, r.Aliases.Owner(int(ids[i]), active, rank))
				}
			}
		}
	})
}

func TestPrimariesShareTheWork(t *testing.T) {
	p, err := route.Contiguous(32, 4, 2)
	require.NoError(t, err)
	for _, holders := range p.Replicas {
		slices.Sort(holders) // rank 0 is now first for 16 experts, and rank 3 for none
	}
	loads := make([]float64, 32)
	count := func() (n [4]int) {
		for e, holders := range ChoosePrimaries(p, loads).Replicas {
			require.ElementsMatch(t, p.Replicas[e], holders)
			n[holders[0]]++
		}
		return n
	}
	require.Equal(t, [4]int{8, 8, 8, 8}, count())
	loads[5] = 1e6
	require.Less(t, count()[ChoosePrimaries(p, loads).Replicas[5][0]], 3, "the rank of a hot expert runs few others")
}

func TestRouterBalancesOneToken(t *testing.T) {
	p, err := route.Contiguous(32, 2, 2)
	require.NoError(t, err)
	r, ids := NewRouter(p, 0), []int32{0, 1, 2, 3, 4, 5, 6, 7} // rank 0 is the first holder of all of them
	r.SetActive(route.All(2))
	r.Route(ids, true)
	var load [2]int
	for _, a := range ids {
		load[r.Table().Owner(int(a))]++
	}
	require.Equal(t, [2]int{4, 4}, load)
	require.Zero(t, testing.AllocsPerRun(10, func() { clear(ids); r.Route(ids, true) }))
}
