package elastic

import (
	"errors"
	"math"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/transfer"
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
	loadFailed      bool // it has failed to load one of the experts that are missing now, or a load still hangs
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
	news      []byte // the checksums of its replicas that the group may not know, encoded
	checksums []byte // all of the group's, encoded, if this rank passes them on to ranks that have joined
	loads     []byte // likewise, so that Manager.Loads is equal on all ranks
}

// holdings lists experts as ascending values of replica.index. It is sent only if it has changed, or if a rank
// has joined. Successive rosters share its slices, so nothing may write to them.
type holdings struct {
	replicas  []int // the experts that the rank holds
	target    []int // the experts that the plan assigns to the rank
	directory directory
	omitted   bool // the message leaves the two lists out
}

func (h *holdings) holds(index int) bool {
	_, ok := slices.BinarySearch(h.replicas, index)
	return ok
}

func (h *holdings) wants(index int) bool {
	_, ok := slices.BinarySearch(h.target, index)
	return ok
}

// drop removes replicas, in a copy of the list.
func (h *holdings) drop(surplus func(index int) bool) {
	h.replicas = slices.DeleteFunc(slices.Clone(h.replicas), surplus)
}

// parseIndices reads a list of experts of a model that has so many in all its layers.
func parseIndices(d *codec.Decoder, experts int) []int {
	n := int(d.U32())
	d.Bad = d.Bad || n > min(experts, len(d.Rest))
	if d.Bad {
		return nil
	}
	list := make([]int, n)
	for i := range list {
		list[i] = int(d.U32())
		d.Bad = d.Bad || list[i] >= experts || i > 0 && list[i] <= list[i-1]
	}
	return list
}

func (m *member) flags() []*bool {
	return []*bool{
		&m.usesArrays, &m.canLoad, &m.loadFailed, &m.acceptsOne, &m.rewritten, &m.avoidsSlow,
		&m.lasting, &m.recovered, &m.draining, &m.leaving, &m.omitted,
	}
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
	e.U64(m.directory.key.ID)
	e.U64(m.directory.key.Secret)
	e.U32(m.directory.size)
	e.U32(m.directory.checksum)
	e.Bytes(m.news)
	e.Bytes(m.checksums)
	e.Bytes(m.loads)
	for _, flag := range m.flags() {
		e.Bool(*flag)
	}
	for i := range m.drained {
		e.U64(m.drained[i])
		e.U64(m.needed[i])
	}
	for _, list := range [][]int{m.replicas, m.target} {
		if !m.omitted {
			e.U32(uint32(len(list)))
			for _, index := range list {
				e.U32(uint32(index))
			}
		}
	}
	return e
}

var errMalformed = errors.New("its message is malformed; call Sync at the same point on all ranks")

// parse reads a member whose rank was last in the previous roster. Its byte slices point into b.
func (m *member) parse(b []byte, last *member) error {
	d := codec.Decoder{Rest: b}
	*m = member{
		id: d.U64(), layers: int(d.U32()), experts: int(d.U32()), minReplicas: int(d.U32()),
		tolerance: math.Float64frombits(d.U64()), slots: int(d.U32()), format: d.Text(), weights: d.U64(),
		host: d.U64(), engine: d.Text(), version: d.U64(), progress: progress(d.U8()),
		speed: int(d.U8()), minRanks: int(d.U32()),
	}
	m.directory = directory{transfer.Key{ID: d.U64(), Secret: d.U64()}, d.U32(), d.U32()}
	m.news, m.checksums, m.loads = d.Bytes(), d.Bytes(), d.Bytes()
	for _, flag := range m.flags() {
		v := d.U8()
		*flag, d.Bad = v == 1, d.Bad || v > 1
	}
	for i := range m.drained {
		m.drained[i], m.needed[i] = d.U64(), d.U64()
	}
	if m.omitted {
		m.replicas, m.target, d.Bad = last.replicas, last.target, d.Bad || m.id != last.id
	} else {
		m.replicas, m.target = parseIndices(&d, m.layers*m.experts), parseIndices(&d, m.layers*m.experts)
	}
	inRange := m.layers <= MaxLayers && m.experts <= route.MaxExperts && m.slots <= m.experts
	valid := m.id != 0 && m.progress <= failed && len(m.news)%newsBytes == 0
	if !d.Complete() || !inRange || !valid {
		return errMalformed
	}
	return nil
}
