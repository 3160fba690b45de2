package rollout

import (
	"errors"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/internal/base/codec"
)

// ErrDisagree is the error of Agree.
var ErrDisagree = errors.New("the ranks have not all fetched the same version, so none has switched")

// Version identifies a set of weights. The number alone is not enough, because a restarted trainer may publish different weights under a
// number that it has used before.
type Version struct {
	Number  uint64
	Started uint64 // the latest Trainer.Started among its parts, which orders the runs
	Parts   []Part // indexed by trainer rank; a trainer rank fills in only its own
}

// Part identifies what one trainer rank has published. The zero value means unknown.
type Part struct{ Session, Digest uint64 }

// Within reports whether v is the same version as whole, or a trainer rank's part of it.
func (v Version) Within(whole Version) bool {
	return v.Number == whole.Number && slices.EqualFunc(v.Parts, whole.Parts, func(a, b Part) bool { return a == Part{} || a == b })
}

// hasPartOf reports whether t has published a part of v.
func (v Version) hasPartOf(t *Trainer) bool {
	return t.Rank < len(v.Parts) && v.Parts[t.Rank].Session == t.Session
}

func (v Version) complete() bool { return !slices.Contains(v.Parts, Part{}) }

// Digest returns a hash of what a trainer rank has published, given its layout and the checksums of its pieces.
func Digest(l *Layout, checksums []uint32) uint64 {
	var e codec.Encoder
	e.U64(l.ID)
	for _, sum := range checksums {
		e.U32(sum)
	}
	return xxhash.Sum64(e)
}

// Vote returns a hash of the version, which ranks compare before they switch. It is positive as an int64.
func (v Version) Vote() uint64 {
	var e codec.Encoder
	v.encode(&e)
	return xxhash.Sum64(e)>>2 | 1
}

// Agree returns ErrDisagree unless all votes equal mine. It ignores votes of 0, which stand for lost ranks.
func Agree(mine uint64, votes []uint64) error {
	if slices.ContainsFunc(votes, func(v uint64) bool { return v != 0 && v != mine }) {
		return ErrDisagree
	}
	return nil
}

// State is a node's progress with a version.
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
	ManifestID uint64 // on a worker, the ID of the layout that lists all tensors of the version (see Manifest)
	Base       uint64 // the number of the version from which it can give deltas, or 0
	// Ticket is the node's position in the chain of the version's holders. It is 0 for a trainer. A worker takes a ticket higher than all
	// that it saw when it began to fetch.
	Ticket uint64
}

// Holder is a peer's Holding, with the peer's address and the holding's layout.
type Holder struct {
	Holding
	Addr   string
	Layout *Layout
}
