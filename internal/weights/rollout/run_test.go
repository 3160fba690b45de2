package rollout

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// rank returns a trainer rank whose session is also its start.
func rank(session uint64, rank, ranks int, run string) *Status {
	t := &Trainer{Session: session, Started: session, Run: run, Rank: rank, Mates: make([]uint64, ranks)}
	t.Mates[rank] = session
	return &Status{Session: session, Trainer: t}
}

func statuses(nodes ...*Status) (list []Status) {
	for _, s := range nodes {
		list = append(list, *s)
	}
	return list
}

// publish has a rank meet its peers, and publish a number.
func publish(s *Status, number uint64, peers ...*Status) {
	t := s.Trainer
	for _, peer := range peers {
		t.Meet(peer)
		if peer.Trainer != nil {
			peer.Trainer.Meet(s)
		}
	}
	t.Publish(statuses(peers...))
	v := Version{number, t.Started, make([]Part, len(t.Mates))}
	v.Parts[t.Rank] = Part{t.Session, number}
	s.Holdings = []Holding{{Version: v, State: Current}}
}

func workerWith(v Version, state State) *Status {
	return &Status{Holdings: []Holding{{Version: v, State: state, Ticket: 1}}}
}

// sessions returns those of the best candidate, or nil.
func sessions(f *Follower, number uint64, nodes ...*Status) (list []uint64) {
	if candidates := f.Candidates(number, nil, statuses(nodes...)); candidates != nil {
		for _, part := range candidates[0].Parts {
			list = append(list, part.Session)
		}
	}
	return list
}

func TestRanksOfOneRunAreCombined(t *testing.T) {
	f, a, b := new(Follower), rank(10, 0, 2, ""), rank(11, 1, 2, "")
	publish(a, 6)
	require.Nil(t, sessions(f, 0, a, b))
	publish(b, 6, a)
	require.Equal(t, []uint64{10, 11}, sessions(f, 0, a, b))

	b2 := rank(20, 1, 2, "")
	publish(b2, 6, a)
	require.Nil(t, sessions(f, 6, a, b2), "rank 0 has published before rank 1 restarted")
	a2 := rank(21, 0, 2, "")
	publish(a2, 6, b2)
	require.Equal(t, []uint64{21, 20}, sessions(f, 6, a, a2, b2))

	b3 := rank(30, 1, 2, "")
	publish(b3, 7, a2)
	publish(a2, 7, b3)
	require.Equal(t, []uint64{21, 30}, sessions(f, 0, a2, b3), "a replacement, without a rollback")
}

func TestRanksLearnTheirMatesFromAWorker(t *testing.T) {
	f, a, b, b2 := new(Follower), rank(10, 0, 2, ""), rank(11, 1, 2, ""), rank(20, 1, 2, "")
	for _, s := range []*Status{a, b, b2} {
		publish(s, 1)
	}
	require.Nil(t, sessions(f, 1, a, b, b2), "two trainers")
	a.Trainer.Meet(workerWith(f.Candidates(1, nil, statuses(a, b))[0], Fetching))
	require.Nil(t, sessions(f, 1, a, b2))
}

func TestNamedRuns(t *testing.T) {
	f, a, b, again, other := new(Follower), rank(10, 0, 2, "x"), rank(11, 1, 2, "x"), rank(20, 1, 2, "x"), rank(21, 1, 2, "y")
	for _, s := range []*Status{a, b, again, other} {
		publish(s, 1, a)
	}
	require.Equal(t, []uint64{10, 20}, sessions(f, 1, a, again))
	require.Nil(t, sessions(f, 1, a, other))
}

func TestAWorkerFollowsOneRun(t *testing.T) {
	old, live := rank(100, 0, 1, ""), rank(50, 0, 1, "") // the second host's clock is behind
	publish(old, 10)
	paused := workerWith(old.Holdings[0].Version, Current)
	require.Equal(t, []uint64{100}, sessions(new(Follower), 0, paused, live), "until the new trainer publishes")
	require.Nil(t, sessions(new(Follower), 0, workerWith(old.Holdings[0].Version, Staged)))

	live.Named = true
	require.Nil(t, sessions(new(Follower), 0, paused, live), "that worker may be of another job")
	require.Equal(t, []uint64{100}, sessions(&Follower{HasJob: true}, 0, paused, live))
	paused.Named = true
	require.Equal(t, []uint64{100}, sessions(new(Follower), 0, paused, live))

	publish(live, 6, paused)
	require.Equal(t, []uint64{50}, sessions(new(Follower), 0, paused, live))
	require.Nil(t, sessions(new(Follower), 10, paused, live))
	require.Nil(t, sessions(&Follower{Started: live.Trainer.Started}, 0, paused, old))

	foreign := rank(200, 0, 1, "")
	publish(foreign, 500)
	require.Equal(t, []uint64{50}, sessions(new(Follower), 0, foreign, live))
}
