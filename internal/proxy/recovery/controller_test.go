package recovery

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	tick      = 100 * time.Millisecond
	timeout   = 28 * time.Second
	checkIn   = 10 * time.Second
	roundTime = time.Second
)

// modelRank follows the rules of vLLM 0.36's API server and sentinel.
type modelRank struct {
	Status
	dead   []int // ranks that it has removed
	params string
	began  time.Duration // its round
}

// model is a group whose clock advances in ticks. Its requests arrive in a random order, some of them a tick late.
type model struct {
	t      *testing.T
	random *rand.Rand
	now    time.Duration
	ranks  []*modelRank
	posts  []func()
	used   map[string]bool // ids of finished rounds
	failed int             // rounds that have missed their check-in
}

func newModel(t *testing.T, seed uint64, size int) *model {
	m := &model{t: t, random: rand.New(rand.NewPCG(seed, 0)), used: map[string]bool{}}
	for rank := range size {
		m.ranks = append(m.ranks, &modelRank{Status: Status{Rank: rank, State: Healthy}})
	}
	return m
}

func (m *model) controller() *Controller {
	return &Controller{Timeout: timeout, Random: rand.New(rand.NewPCG(m.random.Uint64(), 0))}
}

func (m *model) set(rank int, state State) {
	m.ranks[rank].Status = Status{Rank: rank, State: state, Mask: len(m.ranks)}
}

func (m *model) apply(r *modelRank, body []byte) {
	var request struct {
		Instruction string
		ID          string `json:"request_id"`
		Params      json.RawMessage
	}
	require.NoError(m.t, json.Unmarshal(body, &request))
	removed := removedBy(string(request.Params))
	switch {
	case r.State < Healthy || r.Recovering:
	case request.Instruction == Pause:
		if r.State == Healthy {
			m.set(r.Rank, Unhealthy)
		}
	case r.State != Unhealthy:
		r.Round, r.Error = request.ID, "status is HEALTHY"
	case request.Instruction == ScaleDown && (slices.Contains(removed, r.Rank) || len(union(r.dead, removed)) == len(r.dead)):
		r.Round, r.Error = request.ID, fmt.Sprintf("Invalid removed_dp_ranks (dead_dp_ranks=%s)", strings.ReplaceAll(fmt.Sprint(r.dead), " ", ", "))
	default:
		require.False(m.t, m.used[request.ID], "the keys of the earlier round would break this one")
		r.Round, r.Recovering, r.Error, r.params, r.began = request.ID, true, "", string(request.Params), m.now
	}
}

func removedBy(params string) []int {
	var p struct {
		Removed []int `json:"removed_dp_ranks"`
	}
	_ = json.Unmarshal([]byte(params), &p)
	return p.Removed
}

func union(a, b []int) []int {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
}

func (m *model) finishRounds() {
	for _, r := range m.ranks {
		if !r.Recovering || m.now-r.began < roundTime {
			continue
		}
		round, dead := r.Round, union(r.dead, removedBy(r.params))
		alive := slices.DeleteFunc(slices.Clone(m.ranks), func(r *modelRank) bool { return slices.Contains(dead, r.Rank) })
		if !slices.ContainsFunc(alive, func(r *modelRank) bool { return !r.Recovering || r.Round != round }) {
			m.used[round] = true
			for _, other := range alive {
				require.Equal(m.t, r.params, other.params)
				m.set(other.Rank, Healthy)
				other.dead = dead
			}
		} else if m.now-r.began >= checkIn {
			r.Recovering, r.Error = false, "Not all engines joined"
			m.failed++
		}
	}
}

// run lets controllers act, which know the first ranks, until no rank is paused. It returns the time that this took.
func (m *model) run(known int, controllers ...*Controller) time.Duration {
	began := m.now
	for ; ; m.now += tick {
		require.Less(m.t, m.now-began, timeout, "the ranks have given up")
		for _, c := range controllers {
			var ranks []Rank
			for _, r := range m.ranks[:known] {
				ranks = append(ranks, Rank{r.Status, fmt.Sprint("host", r.Rank)})
			}
			if step := c.Next(time.Unix(1, 0).Add(m.now), ranks); step != nil {
				for _, rank := range step.To {
					m.posts = append(m.posts, func() { m.apply(m.ranks[rank], step.Body()) })
				}
			}
		}
		m.random.Shuffle(len(m.posts), func(i, j int) { m.posts[i], m.posts[j] = m.posts[j], m.posts[i] })
		now := len(m.posts) - m.random.IntN(len(m.posts)/2+1)
		for _, post := range m.posts[:now] {
			post()
		}
		m.posts = m.posts[now:]
		if len(m.posts) == 0 && !slices.ContainsFunc(controllers, (*Controller).Active) {
			return m.now - began
		}
		m.finishRounds()
	}
}

func TestProxiesAgreeAndRemoveOnlyLostRanks(t *testing.T) {
	for seed := range uint64(25) {
		m := newModel(t, seed, 6)
		controllers, alive, lost := []*Controller{m.controller(), m.controller(), m.controller()}, []int{0, 1, 2, 3, 4, 5}, []int(nil)
		for range 8 {
			controllers[m.random.IntN(3)] = m.controller() // a new proxy knows nothing of earlier rounds
			m.random.Shuffle(len(alive), func(i, j int) { alive[i], alive[j] = alive[j], alive[i] })
			fault := []State{Unhealthy, Unhealthy, Dead, Silent, Diagnosing}[m.random.IntN(5)]
			if len(alive) > 1 && fault != Unhealthy {
				m.set(alive[0], fault)
				alive, lost = alive[1:], union(lost, alive[:1])
			} else {
				fault = Unhealthy
			}
			for _, rank := range alive[:1+m.random.IntN(len(alive))] { // the others are idle
				m.set(rank, Unhealthy)
			}
			if took := m.run(6, controllers...); fault == Unhealthy || fault == Dead {
				require.Less(t, took, 5*time.Second, "seed %d", seed)
			} else {
				require.InDelta(t, 24, took.Seconds(), 3, "seed %d: a rank that may live is removed shortly before the deadline", seed)
			}
			for _, rank := range alive {
				require.Equal(t, []any{Healthy, lost}, []any{m.ranks[rank].State, m.ranks[rank].dead}, "seed %d", seed)
			}
			require.Zero(t, m.failed, "seed %d: no round had conflicting instructions", seed)
		}
	}
}

func TestRankThatDiedBeforeTheProxyStarted(t *testing.T) {
	m := newModel(t, 1, 4)
	for rank, state := range []State{Unhealthy, Unhealthy, Unhealthy, Dead} {
		m.set(rank, state)
	}
	m.run(3, m.controller())
	require.Equal(t, []int{3}, m.ranks[0].dead)
}

func TestFaultRightAfterALongOneRemovesNobody(t *testing.T) {
	c, now := newModel(t, 1, 0).controller(), time.Now()
	asked := Status{Rank: 0, State: Unhealthy, Round: "serry/scale_down/a///0", Error: "(dead_dp_ranks=[])"}
	next := func(after time.Duration, first Status, second State) *Step {
		return c.Next(now.Add(after), []Rank{{Status: first}, {Status: Status{Rank: 1, State: second}}})
	}
	require.Nil(t, next(0, asked, Silent))
	require.True(t, next(timeout-2*time.Second, Status{Rank: 0, State: Unhealthy}, Healthy).IsQuestion())
	require.Equal(t, Pause, next(timeout-time.Second, asked, Healthy).Kind)
}

func TestRemovedRankThatStaysPausedPausesNobody(t *testing.T) {
	m := newModel(t, 1, 3)
	c := m.controller()
	m.set(0, Diagnosing)
	m.set(1, Unhealthy)
	m.run(3, c)
	require.Contains(t, m.ranks[2].params, `"dp_master_ip":"host1"`)
	m.set(0, Unhealthy)
	require.Zero(t, m.run(3, c))
	require.Len(t, m.used, 1)
	require.True(t, c.Removed(0))
	c.Restarted(0)
	require.False(t, c.Removed(0))
}

func TestAnotherControllersRoundIsLeftAlone(t *testing.T) {
	ranks := []Rank{{Status: Status{Rank: 0, State: Unhealthy, Recovering: true, Round: "operator-1"}}, {Status: Status{Rank: 1, State: Unhealthy}}}
	require.Nil(t, newModel(t, 1, 0).controller().Next(time.Now(), ranks))
}

func FuzzStatus(f *testing.F) {
	f.Add(`{"engines":[{"id":1,"status":"unhealthy","mask":[0,1],"ft_state":"recovering","last_ft_request_id":"serry/scale_down/x/0,2/h/20000"}]}`)
	f.Add(`{"engines":[{"id":4095,"status":"unhealthy","last_ft_request_id":"serry/","ft_error":"(dp_rank=1, dead_dp_ranks=[0, 2])"}]}`)
	f.Fuzz(func(t *testing.T, body string) {
		status, ok := ParseStatus([]byte(body))
		if !ok {
			return
		}
		if step := newModel(t, 1, 0).controller().Next(time.Now(), []Rank{{Status: status}}); step != nil {
			require.True(t, json.Valid(step.Body()))
			require.Equal(t, []int{status.Rank}, step.To)
		}
	})
}
