package bench

import (
	"context"
	"slices"
	"time"
)

// Turns is how long and how often each team runs a case.
type Turns struct {
	Rounds int           `json:"rounds"`  // the teams take turns, so many times
	For    time.Duration `json:"turn_ns"` // how long a turn is to take, if that is not too few calls or too many
}

// round is what a team's calls took in one round: each by itself, with buffers by turns. The rest is not measured in every round.
type round struct {
	apart, same []time.Duration
	inARow      time.Duration
	sent        []int64 // by each host, for a call in a row
}

// warm is how many calls go before the first that is timed.
const warm = 20

// A player is a team in one case.
type player struct {
	measured
	t         *team
	sets      int64
	each, p50 time.Duration // of a call in its last turn: with the barrier, and without
}

// play has the teams run cases by turns. Who cannot is not in what it returns; whom something happens to is out.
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
			p := players[(i+j)%len(players)] // not always the same one first
			if p.t.out != nil {
				continue
			}
			l, last := p.loop(turns.For, players), i == turns.Rounds-1
			l.check = last || p.c.Bytes < large && slices.Contains(ours, p.who) // a check of much takes longer than the turn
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

// warmUp has barriers between its last calls only, which say how many make a turn.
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

// decides reports whether this player's time may enter a Ratio. Python's rarely does, and never that of an MPI far behind another.
func (p *player) decides(players []*player) bool {
	switch {
	case p.who == peerPython || p.who == peerGloo:
		return slices.ContainsFunc(baselines(p.c), func(group []string) bool { return slices.Contains(group, p.who) })
	case slices.Contains(mpis, p.who):
		return !slices.ContainsFunc(players, func(q *player) bool { return slices.Contains(mpis, q.who) && q.t.out == nil && 2*q.p50 < p.p50 })
	}
	return true
}

// loop is the player's next turn. A few calls before it bring back what was in the caches.
func (p *player) loop(d time.Duration, players []*player) loop {
	const most = 2000
	fewest := min(max(5, int(3*d/p.each)), 10)
	if !p.decides(players) {
		fewest, d = 1, d/2
	}
	calls := min(max(fewest, int(d/p.each)), most)
	return loop{sets: p.sets, warm: min(warm, (calls+2)/4), calls: calls, apart: true}
}

// round runs a turn, and if wanted those for the figures that are given beside.
func (p *player) round(ctx context.Context, l loop, beside bool) (err error) {
	p.rounds = append(p.rounds, round{})
	r := &p.rounds[len(p.rounds)-1]
	if r.apart, err = p.timed(ctx, l); err != nil || !beside && p.c.Op != opMemcpy {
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
