package catalog

import "github.com/serry-project/serry/store/info"

// In a pool that is too small for its load, LRU evicts a conversation before its next turn. So an object
// that has been used before gets further laps through the LRU lists, as in generalized CLOCK. Their number
// grows with the share of all reuses that came too late. If no evicted key is put again, this is plain LRU.

const (
	useBits = 3
	maxUses = 1<<useBits - 1
	maxLaps = 1<<(8-useBits) - 1

	// The limits of one generation of ghosts.
	ghostsPerObject = 8
	maxGhosts       = 1_500_000
	// reuseWindow is how many times the pool turns over until a reuse has lost most of its weight.
	reuseWindow = 4
	// A use earns lapsPerUse times the square of the share of late reuses, rounded up, and nothing below
	// minLateShare. The curve was fitted to Mooncake's conversation trace.
	lapsPerUse   = 7
	minLateShare = 0.03
)

// usage has the number of an object's uses in its low useBits, and above them its laps since the last one.
type usage uint8

func (u usage) uses() usage { return u & maxUses }
func (u usage) laps() int   { return int(u >> useBits) }

// reuse counts the uses of keys, also beyond their eviction.
type reuse struct {
	// The uses of evicted keys, by hash. Keys are forgotten a generation at a time: a table that lost them
	// at random would leave holes in prompts.
	ghosts, older map[uint32]usage

	timely, late float64 // decaying counts of gets, and of puts of evicted keys
}

func (x *reuse) noteGet(o *object) {
	o.usage = min(o.usage.uses()+1, maxUses)
	x.timely++
}

// notePut gives a new object the uses that its key had before. objects is their number in the pool.
func (x *reuse) notePut(o *object, objects int64) {
	decay := 1 - 1/float64(reuseWindow*(objects+1))
	x.timely, x.late = max(x.timely*decay, 1), max(x.late*decay, 1e-9) // never denormal, which is slow
	for _, ghosts := range [...]map[uint32]usage{x.ghosts, x.older} {
		if uses, found := ghosts[uint32(o.hash)]; found {
			delete(ghosts, uint32(o.hash))
			o.usage = min(uses+1, maxUses)
			x.late++
			return
		}
	}
}

// noteEviction remembers the uses of an object that leaves the pool.
func (x *reuse) noteEviction(o *object, objects int64) {
	if int64(len(x.ghosts)) >= min(ghostsPerObject*(objects+1), maxGhosts) {
		clear(x.older)
		x.ghosts, x.older = x.older, x.ghosts
	}
	if x.ghosts == nil {
		x.ghosts = map[uint32]usage{}
	}
	x.ghosts[uint32(o.hash)] = o.usage.uses()
}

// earnsLap reports whether the least recently used object should stay for another lap.
func (x *reuse) earnsLap(o *object) bool {
	late := x.late / (x.late + x.timely + 1)
	earned := int(o.usage.uses()) * (1 + int(lapsPerUse*late*late))
	return late >= minLateShare && o.pin == info.NoPin && o.usage.laps() < min(earned, maxLaps)
}
