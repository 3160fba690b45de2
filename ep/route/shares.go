package route

import (
	"math/bits"
	"slices"
)

// sharedOwner is Owner for an expert with Shares. It returns -1 if no active holder has a share.
func (p *Placement) sharedOwner(e int, active Ranks, src int) int {
	total := 0
	for i, share := range p.Shares[e] {
		if active.Has(p.Replicas[e][i]) {
			total += share
		}
	}
	if total == 0 {
		return -1
	}
	turn := e + bits.OnesCount64(active[src/64]&(1<<(src%64)-1)) // lost ranks take no turn
	for _, word := range active[:src/64] {
		turn += bits.OnesCount64(word)
	}
	turn %= total
	for i, r := range p.Replicas[e] {
		if active.Has(r) {
			turn -= p.Shares[e][i]
		}
		if turn < 0 {
			return r
		}
	}
	return -1 // not reached
}

func (p *Placement) validShares() bool {
	outOfRange := func(share int) bool { return share < 0 || share > MaxRanks }
	return p.Shares == nil || slices.EqualFunc(p.Shares, p.Replicas, func(shares, holders []int) bool {
		return len(shares) == 0 || len(shares) == len(holders) && !slices.ContainsFunc(shares, outOfRange)
	})
}

// Blend makes t the table for one batch of expert ids. An expert gets its owner in preferred if that rank
// then has at most limit of the batch's rows, and otherwise its owner in usual. The two tables must be for
// the same replicas and active ranks.
func (t *Table) Blend(usual, preferred *Table, experts []int32, limit int) {
	t.owner, t.ranks, t.lost = append(t.owner[:0], usual.owner...), usual.ranks, usual.lost
	t.rows = grow(t.rows, len(t.owner)+t.ranks)
	clear(t.rows)
	byExpert, byRank := t.rows[:len(t.owner)], t.rows[len(t.owner):]
	for _, e := range experts {
		if uint(e) < uint(len(t.owner)) && t.owner[e] >= 0 {
			byExpert[e]++
			byRank[t.owner[e]]++
		}
	}
	for range 2 { // a move can make room for an earlier one
		for e, n := range byExpert {
			if from, to := t.owner[e], preferred.owner[e]; from != to && byRank[to]+n <= limit {
				t.owner[e], byRank[from], byRank[to] = to, byRank[from]-n, byRank[to]+n
			}
		}
	}
}
