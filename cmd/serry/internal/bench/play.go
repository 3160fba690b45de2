package bench

import (
	"context"
	"slices"
	"time"
)

// Turns says how often and for how long each team runs a case. A turn is one run of a case by one team.
type Turns struct {
	Rounds int           `json:"rounds"`  // the number of turns of each team
	For    time.Duration `json:"turn_ns"` // the target duration of a turn; its number of calls is bounded on both sides
}

// round holds one team's times in one round. apart has the calls between barriers with rotating buffers, same has those that reuse one set
// of buffers, and inARow is the mean of back-to-back calls. Only apart is measured in every round.
type round struct {
	apart, same []time.Duration
	inARow      time.Duration
	sent        []int64 // the bytes that each host sent per back-to-back call
}

// warm is the number of untimed calls before the first timed one.
const warm = 20

// player is the state of one team in one case.
type player struct {
	measured
	t         *team
	sets      int64
	each, p50 time.Duration // the time of a call in its last turn: the mean with the barrier, and the median without
}

// play runs the cases, with the teams taking turns in each round. It returns no results for a team that lacks the operation, or that has
// failed and was retired.
func play(ctx context.Context, cs []Case, teams []*team, turns Turns, cache int64) (all []measured) {
	var players []*player
	for _, c := range cs {
		for _, t := range teams {
			if t.out != nil || !c.suits(t) {
				continue
			}
			p := &player{measured: measured{who: t.name, c: c}, t: t, sets: c.sets(cache)}
			if err := p.warmUp(ctx); err != nil {
				t.retire(err)
			} else {
				players = append(players, p)
			}
		}
	}
	for i := range turns.Rounds {
		for j := range players {
			p := players[(i+j)%len(players)] // rotate which team goes first
			if p.t.out != nil {
				continue
			}
			l, last := p.loop(turns.For, players), i == turns.Rounds-1
			l.check = last || p.c.Bytes < large && slices.Contains(ours, p.who) // checking a large result takes longer than the turn
			if err := p.round(ctx, l, last || len(teams) == 1); err != nil {
				p.t.retire(err)
			}
		}
	}
	for _, p := range players {
		if p.t.out == nil {
			all = append(all, p.measured)
		}
	}
	return all
}

// warmUp runs the warm-up calls. It times the last two, between barriers, to estimate how many calls fit into a turn.
func (p *player) warmUp(ctx context.Context) error {
	const apart = 2
	_, _, err := p.t.turn(ctx, p.c, loop{sets: p.sets, calls: warm - apart})
	if err == nil {
		_, err = p.timed(ctx, loop{sets: p.sets, calls: apart, apart: true})
	}
	return err
}

func (p *player) timed(ctx context.Context, l loop) (took []time.Duration, err error) {
	if took, p.each, err = p.t.turn(ctx, p.c, l); err == nil {
		p.p50 = quantile(took, 0.5)
	}
	return took, err
}

// entersRatio reports whether this player's time may enter a Ratio. A time from Python does only where gloo is a baseline, and an MPI's does
// not if another MPI is more than twice as fast.
func (p *player) entersRatio(players []*player) bool {
	switch {
	case p.who == peerPython || p.who == peerGloo:
		return slices.ContainsFunc(baselines(p.c), func(group []string) bool { return slices.Contains(group, p.who) })
	case slices.Contains(mpis, p.who):
		return !slices.ContainsFunc(players, func(q *player) bool { return slices.Contains(mpis, q.who) && q.t.out == nil && 2*q.p50 < p.p50 })
	}
	return true
}

// loop plans the player's next turn, which should last about d. The turn begins with a few untimed calls that warm the caches again.
func (p *player) loop(d time.Duration, players []*player) loop {
	const most = 2000
	fewest := min(max(5, int(3*d/p.each)), 10)
	if !p.entersRatio(players) {
		fewest, d = 1, d/2
	}
	calls := min(max(fewest, int(d/p.each)), most)
	return loop{sets: p.sets, warm: min(warm, (calls+2)/4), calls: calls, apart: true}
}

// round runs the player's turn of one round. If beside is set, it also measures the secondary figures: back-to-back calls, and calls that
// reuse one set of buffers.
func (p *player) round(ctx context.Context, l loop, beside bool) (err error) {
	p.rounds = append(p.rounds, round{})
	r := &p.rounds[len(p.rounds)-1]
	r.apart, err = p.timed(ctx, l)
	if err != nil || !beside && p.c.Op != opMemcpy {
		return err
	}
	r.sent, err = p.t.sent(l.calls, func() (err error) {
		_, r.inARow, err = p.t.turn(ctx, p.c, loop{sets: l.sets, calls: l.calls})
		return err
	})
	if err == nil && beside && l.sets > 1 {
		r.same, _, err = p.t.turn(ctx, p.c, loop{sets: 1, warm: max(1, l.warm), calls: l.calls, apart: true})
	}
	return err
}
