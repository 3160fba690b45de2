package elastic

import (
	"bytes"
	"errors"
	"math"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/codec"
)

// progress tells how far a rank has carried out the current plan. A rank's target is the set of experts that the plan assigns to it.
type progress uint8

const (
	idle    progress = iota // there is no plan
	loading                 // the rank is planning, or loading experts that no rank holds
	paused                  // it has loaded such experts, or needs slots for them, and waits for a new placement
	copying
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
	canLoad         bool // it has Config.Load or Config.LoadSlot
	acceptsOne      bool // a drain may leave an expert with one replica
	format          string
	weights         uint64 // Config.WeightsVersion
	rewritten       bool   // it has called Rewrite since the last roster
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

	version  uint64 // of its placement; 0 until its first Sync has succeeded
	progress progress

	holdings
	unchecked bool   // the holdings differ from those in the last roster
	checksums []byte // the group's, encoded, if this rank passes them on to ranks that have joined
}

// holdings is the large part of a member. It is sent only if it has changed, or if a rank has joined.
// Successive rosters share its slices, so nothing may write to them.
type holdings struct {
	replicas []replica // the experts that the rank holds, in ascending order of replica.index
	target   []int     // the experts that the plan assigns to the rank, as ascending values of replica.index
	encoded  []byte    // empty in a message that leaves the holdings out
}

// newHoldings describes a rank. A nil target means that there is no plan, so the rank keeps what it has.
func newHoldings(replicas []replica, target []int) holdings {
	if target == nil {
		target = indices(replicas)
	}
	const replicaBytes = 20 + keyBytes // with one key
	e := make(codec.Encoder, 0, 8+replicaBytes*len(replicas)+4*len(target))
	e.U32(uint32(len(replicas)))
	for _, r := range replicas {
		e.U32(uint32(r.index))
		e.U64(uint64(r.size))
		e.U32(r.checksum)
		e.Bytes(r.keys)
	}
	e.U32(uint32(len(target)))
	for _, index := range target {
		e.U32(uint32(index))
	}
	return holdings{replicas, target, e}
}

func indices(replicas []replica) []int {
	list := make([]int, len(replicas))
	for i, r := range replicas {
		list[i] = r.index
	}
	return list
}

// parseHoldings keeps b. The model has so many experts in all its layers.
func parseHoldings(b []byte, experts int) (holdings, bool) {
	d := codec.Decoder{Rest: b}
	count := func() int {
		n := int(d.U32())
		if d.Bad = d.Bad || n > min(experts, len(d.Rest)); d.Bad {
			return 0
		}
		return n
	}
	next := func(last int) int {
		index := int(d.U32())
		d.Bad = d.Bad || index <= last || index >= experts
		return index
	}
	h, last := holdings{encoded: b, replicas: make([]replica, count())}, -1
	for i := range h.replicas {
		last = next(last)
		r := replica{index: last, size: int(d.U64()), checksum: d.U32(), keys: d.Bytes()}
		hasKeys := len(r.keys) > 0 && len(r.keys)%keyBytes == 0
		h.replicas[i], d.Bad = r, d.Bad || r.size <= 0 || !hasKeys
	}
	h.target, last = make([]int, count()), -1
	for i := range h.target {
		last = next(last)
		h.target[i] = last
	}
	return h, d.Complete()
}

func (h *holdings) replica(index int) (replica, bool) {
	i, ok := slices.BinarySearchFunc(h.replicas, index, func(r replica, index int) int { return r.index - index })
	if !ok {
		return replica{}, false
	}
	return h.replicas[i], true
}

func (h *holdings) wants(index int) bool {
	_, ok := slices.BinarySearch(h.target, index)
	return ok
}

// drop removes replicas, in a copy of the list.
func (h *holdings) drop(surplus func(replica) bool) {
	h.replicas = slices.DeleteFunc(slices.Clone(h.replicas), surplus)
}

func (m *member) flags() []*bool {
	return []*bool{&m.usesArrays, &m.canLoad, &m.acceptsOne, &m.rewritten, &m.avoidsSlow, &m.lasting, &m.recovered, &m.draining, &m.leaving}
}

func (m *member) encode(e codec.Encoder) []byte {
	e.U64(m.id)
	e.U32(uint32(m.layers))
	e.U32(uint32(m.experts))
	e.U32(uint32(m.minReplicas))
	e.U64(math.Float64bits(m.tolerance))
	e.U32(uint32(m.slots))
	e.Text(m.format)
	e.U64(m.weights)
	e.U64(m.host)
	e.Text(m.engine)
	e.U64(m.version)
	e.U8(uint8(m.progress))
	e.U8(uint8(m.speed))
	e.U32(uint32(m.minRanks))
	e.Bytes(m.encoded)
	e.Bytes(m.checksums)
	for _, flag := range m.flags() {
		e.Bool(*flag)
	}
	for i := range m.drained {
		e.U64(m.drained[i])
		e.U64(m.needed[i])
	}
	return e
}

var errMalformed = errors.New("its message is malformed; call Sync at the same point on all ranks")

// parse reads a member whose rank was last in the previous roster. m.checksums points into b.
func (m *member) parse(b []byte, last *member) error {
	d := codec.Decoder{Rest: b}
	*m = member{
		id: d.U64(), layers: int(d.U32()), experts: int(d.U32()), minReplicas: int(d.U32()),
		tolerance: math.Float64frombits(d.U64()), slots: int(d.U32()), format: d.Text(), weights: d.U64(),
		host: d.U64(), engine: d.Text(), version: d.U64(), progress: progress(d.U8()),
		speed: int(d.U8()), minRanks: int(d.U32()), holdings: holdings{encoded: d.Bytes()}, checksums: d.Bytes(),
	}
	for _, flag := range m.flags() {
		v := d.U8()
		*flag, d.Bad = v == 1, d.Bad || v > 1
	}
	for i := range m.drained {
		m.drained[i], m.needed[i] = d.U64(), d.U64()
	}
	inRange := m.layers <= MaxLayers && m.experts <= route.MaxExperts && m.slots <= m.experts
	ok := d.Complete() && inRange && m.id != 0
	if !ok || m.progress > failed {
		return errMalformed
	}
	if m.id == last.id && (len(m.encoded) == 0 || bytes.Equal(m.encoded, last.encoded)) {
		m.holdings = last.holdings
		return nil
	}
	m.unchecked = true
	if m.holdings, ok = parseHoldings(bytes.Clone(m.encoded), m.layers*m.experts); !ok {
		return errMalformed
	}
	return nil
}
