package rollout

import (
	"errors"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/internal/base/codec"
)

// ErrDisagree is the error of Agree.
var ErrDisagree = errors.New("the ranks have not all fetched the same version, so none has switched")

// Version identifies weights. A trainer that restarts may publish other bits under a number that it has used, so the number is not enough.
type Version struct {
	Number  uint64
	Started uint64 // the latest Trainer.Started among its parts, which orders the runs
	Parts   []Part // by trainer rank; a trainer rank knows only its own
}

// Part is what one trainer rank has published. The zero value is unknown.
type Part struct{ Session, Digest uint64 }

// Within reports whether v is whole, or a trainer rank's part of it.
func (v Version) Within(whole Version) bool {
	return v.Number == whole.Number && slices.EqualFunc(v.Parts, whole.Parts, func(a, b Part) bool { return a == Part{} || a == b })
}

// from reports whether a trainer rank has published a part of v.
func (v Version) from(t *Trainer) bool {
	return t.Rank < len(v.Parts) && v.Parts[t.Rank].Session == t.Session
}

func (v Version) complete() bool { return !slices.Contains(v.Parts, Part{}) }

// Digest stands for the pieces that a trainer rank has published, which have these checksums.
func Digest(l *Layout, checksums []uint32) uint64 {
	var e codec.Encoder
	e.U64(l.ID)
	for _, sum := range checksums {
		e.U32(sum)
	}
	return xxhash.Sum64(e)
}

// Vote is the number that ranks compare before they switch. It is positive as an int64.
func (v Version) Vote() uint64 {
	var e codec.Encoder
	v.encode(&e)
	return xxhash.Sum64(e)>>2 | 1
}

// Agree returns ErrDisagree unless all votes are mine. A vote of 0 is that of a lost rank.
func Agree(mine uint64, votes []uint64) error {
	if slices.ContainsFunc(votes, func(v uint64) bool { return v != 0 && v != mine }) {
		return ErrDisagree
	}
	return nil
}

// State is how far a node is with a version.
type State uint8

// The states.
const (
	Fetching State = iota
	Staged         // a worker has all its pieces, or a trainer keeps it for workers that are still fetching it
	Current        // it is a trainer's newest, or a worker has switched to it
)

// Holding is a version that a node offers.
type Holding struct {
	Version    Version
	State      State
	LayoutID   uint64
	ManifestID uint64 // of a worker's: the layout that lists all tensors of the version (see Manifest)
	Base       uint64 // the number of the version from which it can give deltas, or 0
	Ticket     uint64 // its place among the holders of the version: 0 for a trainer, and above those that a worker saw when it began
}

// Holder is a holding of a peer.
type Holder struct {
	Holding
	Addr   string
	Layout *Layout
}
