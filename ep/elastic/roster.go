package elastic

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/transfer"
)

// progress tells how far a rank has carried out the current plan. A rank's target is the set of experts that the plan assigns to it.
type progress uint8

const (
	idle progress = iota // there is no plan
	working
	ready  // the rank holds all of its target
	full   // the target is incomplete, because the rank has no free slot or no rank holds the remaining experts
	failed // the target is incomplete for another reason
)

// member describes a rank to the others when the placement may change. The zero value stands for a lost rank.
type member struct {
	id              uint64 // a random identity; a replacement has a different one
	layers, experts int
	minReplicas     int
	tolerance       float64
	slots           int
	usesArrays      bool // its experts are in Config.Arrays
	format          string
	weights         uint64 // Config.WeightsVersion
	host            uint64
	engine          string
	avoidsSlow      bool // Config.AvoidSlowRanks

	speed     int
	lasting   bool // it has been slow for long
	recovered bool // that has ended since the load was last balanced

	draining        bool        // it asks for a drain
	leaving         bool        // that is granted
	minRanks        int         // how many ranks must stay
	drained, needed route.Ranks // the departures of the last roster

	version  uint64
	progress progress
	replicas []replica // the experts that the rank holds, in ascending order of replica.index
	target   []int     // the experts that the plan assigns to the rank, as ascending values of replica.index
}

func (m *member) encode() []byte {
	var e codec.Encoder
	e.U64(m.id)
	e.U32(uint32(m.layers))
	e.U32(uint32(m.experts))
	e.U32(uint32(m.minReplicas))
	e.U64(math.Float64bits(m.tolerance))
	e.U32(uint32(m.slots))
	e.Bool(m.usesArrays)
	e.Text(m.format)
	e.U64(m.weights)
	e.U64(m.host)
	e.Text(m.engine)
	e.U64(m.version)
	e.U8(uint8(m.progress))
	for _, flag := range []bool{m.avoidsSlow, m.lasting, m.recovered, m.draining, m.leaving} {
		e.Bool(flag)
	}
	e.U8(uint8(m.speed))
	e.U32(uint32(m.minRanks))
	for i := range m.drained {
		e.U64(m.drained[i])
		e.U64(m.needed[i])
	}
	e.U32(uint32(len(m.replicas)))
	for _, r := range m.replicas {
		e.U32(uint32(r.index))
		e.U8(uint8(len(r.keys)))
		for _, key := range r.keys {
			e.U64(key.ID)
			e.U64(key.Secret)
		}
		e.U64(uint64(r.size))
		e.U32(r.checksum)
	}
	e.U32(uint32(len(m.target)))
	for _, index := range m.target {
		e.U32(uint32(index))
	}
	return e
}

var errMalformed = errors.New("its message is malformed; call Sync at the same point on all ranks")

func parseMember(b []byte) (member, error) {
	d := codec.Decoder{Rest: b}
	flag := func() bool {
		v := d.U8()
		d.Bad = d.Bad || v > 1
		return v == 1
	}
	m := member{
		id: d.U64(), layers: int(d.U32()), experts: int(d.U32()), minReplicas: int(d.U32()), tolerance: math.Float64frombits(d.U64()),
		slots: int(d.U32()), usesArrays: flag(), format: d.Text(), weights: d.U64(),
		host: d.U64(), engine: d.Text(), version: d.U64(), progress: progress(d.U8()),
		avoidsSlow: flag(), lasting: flag(), recovered: flag(), draining: flag(), leaving: flag(),
		speed: int(d.U8()), minRanks: int(d.U32()),
	}
	for i := range m.drained {
		m.drained[i], m.needed[i] = d.U64(), d.U64()
	}
	d.Bad = d.Bad || m.id == 0 || m.layers > MaxLayers || m.experts > route.MaxExperts || m.slots > m.experts || m.progress > failed
	next := func(last int) int {
		index := int(d.U32())
		d.Bad = d.Bad || index <= last || index >= m.layers*m.experts
		return index
	}
	for n, last := d.U32(), -1; n > 0 && !d.Bad; n-- {
		last = next(last)
		r := replica{index: last, keys: make([]transfer.Key, d.U8())}
		for i := range r.keys {
			r.keys[i] = transfer.Key{ID: d.U64(), Secret: d.U64()}
		}
		r.size, r.checksum = int(d.U64()), d.U32()
		m.replicas, d.Bad = append(m.replicas, r), d.Bad || r.size <= 0 || len(r.keys) == 0
	}
	for n, last := d.U32(), -1; n > 0 && !d.Bad; n-- {
		last = next(last)
		m.target = append(m.target, last)
	}
	if !d.Complete() {
		return member{}, errMalformed
	}
	return m, nil
}

func (m *member) replica(index int) (replica, bool) {
	i, ok := slices.BinarySearchFunc(m.replicas, index, func(r replica, index int) int { return r.index - index })
	if !ok {
		return replica{}, false
	}
	return m.replicas[i], true
}

// roster lists the members of a group, by rank. All ranks have the same roster, so the decisions that they derive from it agree.
type roster []member

// first returns the lowest rank that is not lost.
func (r roster) first() int { return slices.IndexFunc(r, func(m member) bool { return m.id != 0 }) }

func (r roster) ids() (ids []uint64) {
	for _, m := range r {
		ids = append(ids, m.id)
	}
	return ids
}

func (r roster) hosts() (hosts []uint64) {
	for _, m := range r {
		hosts = append(hosts, m.host)
	}
	return hosts
}

func (r roster) speeds() (speeds []int) {
	for _, m := range r {
		speeds = append(speeds, m.speed)
	}
	return speeds
}

func (r roster) active() (ranks route.Ranks) {
	for rank, m := range r {
		if m.id != 0 {
			ranks.Add(rank)
		}
	}
	return ranks
}

// check returns an error if two ranks differ in their configuration, or in the weights of an expert. If one of the two has just joined
// a running group, it also returns that rank, which must fail alone. Otherwise joiner is -1.
func (r roster) check() (joiner int, err error) {
	order := make([]int, 0, len(r)) // compare the ranks that already have a placement first, so that they are the reference
	for _, running := range []bool{true, false} {
		for rank, m := range r {
			if m.id != 0 && m.version > 0 == running {
				order = append(order, rank)
			}
		}
	}
	type holder struct {
		rank int
		replica
	}
	seen, a := map[int]holder{}, order[0]
	for _, b := range order {
		m, x := &r[b], &r[a]
		joiner = -1
		if m.version == 0 && x.version > 0 {
			joiner = b
		}
		switch {
		case m.layers != x.layers || m.experts != x.experts || m.minReplicas != x.minReplicas || m.tolerance != x.tolerance:
			return joiner, fmt.Errorf("rank %d has %d layers, %d experts, %d replicas and the tolerance %v, but rank %d has %d, %d, %d and %v",
				b, m.layers, m.experts, m.minReplicas, m.tolerance, a, x.layers, x.experts, x.minReplicas, x.tolerance)
		case m.format != x.format || m.usesArrays != x.usesArrays:
			return joiner, fmt.Errorf("the weights of rank %d have the format %q, but those of rank %d have %q; give all ranks the same model",
				b, m.format, a, x.format)
		case m.avoidsSlow != x.avoidsSlow:
			return joiner, fmt.Errorf("only one of ranks %d and %d avoids slow ranks; "+
				"set AvoidSlowRanks (avoid_slow_ranks) on all or none",
				min(a, b), max(a, b))
		case m.weights != x.weights:
			return joiner, fmt.Errorf("ranks %d and %d have different versions of the weights; give all ranks the same one", min(a, b), max(a, b))
		}
		for _, x := range m.replicas {
			if y, ok := seen[x.index]; !ok {
				seen[x.index] = holder{b, x}
			} else if x.size != y.size || x.checksum != y.checksum {
				return joiner, fmt.Errorf("ranks %d and %d have different weights for expert %d of layer %d; give all ranks the same model",
					min(y.rank, b), max(y.rank, b), x.index%m.experts, x.index/m.experts)
			}
		}
	}
	return -1, nil
}

// complete reports whether every rank holds all of its target.
func (r roster) complete() bool {
	return !slices.ContainsFunc(r, func(m member) bool { return m.id != 0 && m.progress != ready })
}

// keepTargets leaves each rank only the replicas of its target.
func (r roster) keepTargets() {
	for i := range r {
		m := &r[i]
		m.replicas = slices.DeleteFunc(m.replicas, func(x replica) bool {
			_, wanted := slices.BinarySearch(m.target, x.index)
			return !wanted
		})
	}
}

// layouts returns, for each layer, the experts that each rank holds. The experts that the current plan assigns to a rank come first.
// If the rank holds more experts than it has room for, a new plan then keeps those.
func (r roster) layouts() []eplb.Layout {
	layers, experts := r[r.first()].layers, r[r.first()].experts
	layouts := make([]eplb.Layout, layers)
	for l := range layouts {
		layouts[l] = make(eplb.Layout, len(r))
	}
	for rank, m := range r {
		for _, targeted := range []bool{true, false} {
			for _, x := range m.replicas {
				if _, in := slices.BinarySearch(m.target, x.index); in == targeted {
					layouts[x.index/experts][rank] = append(layouts[x.index/experts][rank], x.index%experts)
				}
			}
		}
	}
	return layouts
}

// placementOf converts a layout to a placement. That either routes to all replicas of an expert, or only to its primary; the primaries are
// then spread evenly over the ranks.
func placementOf(l eplb.Layout, experts int, primaryOnly bool) *route.Placement {
	p := &route.Placement{Experts: experts, Ranks: len(l), Replicas: make([][]int, experts), Spread: true, Partial: true, PrimaryOnly: primaryOnly}
	for rank, held := range l {
		for _, e := range held {
			p.Replicas[e] = append(p.Replicas[e], rank)
		}
	}
	if primaryOnly {
		balancePrimaries(p)
	}
	return p
}

// describe returns the Status of the layouts: how many experts are missing, and which failures all experts would survive.
func (r roster) describe(layouts []eplb.Layout) (s Status, err error) {
	s.SurvivesRank, s.SurvivesHost = true, true
	hosts, equal := r.hosts(), make([]float64, r[r.first()].experts)
	for _, l := range layouts {
		report, err := eplb.Evaluate(l, equal, hosts)
		if err != nil {
			return s, err
		}
		s.Missing += len(report.Missing)
		s.SurvivesRank, s.SurvivesHost = s.SurvivesRank && report.SurvivesRank(), s.SurvivesHost && report.SurvivesHost()
	}
	return s, nil
}
