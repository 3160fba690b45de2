// Package waitfor is the wait-for graph of a world: who waits for whom, who is the cause, and the sentence that names it.
// It serves two: the machine of package fault, which asks along the graph when the deadline of an operation is over and puts
// the sentence into the errors that follow, and `serry status`, which judges a picture of all ranks. So both say the same.
package waitfor

import (
	"fmt"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/slots"
)

// Op is something for which a rank waits: the operation of a group with that sequence, one half of it (see Half), or a Send
// or Recv (see Message).
type Op struct{ Group, Seq uint64 }

// Boundaries is the Group of an Op whose Seq is the number of a Boundary. No real group has this id.
const Boundaries = 1 << 63

// combine marks the sequence of an operation whose second half is meant: the combine of a dispatch.
const combine = 1 << 61

// Half is the sequence of one half of an operation: 0 is the dispatch, or the whole of one that has no halves; 1 the combine.
func Half(seq uint64, half uint8) uint64 {
	if half > 0 {
		seq |= combine
	}
	return seq
}

// Halved is the operation and the half that a sequence of Half stands for.
func Halved(seq uint64) (op uint64, half uint8) { return seq &^ combine, uint8(seq & combine >> 61) }

// Reached says how far a rank has come in the order of a group.
type Reached struct {
	Op   uint64 // the last operation at which it has arrived
	Owes uint64 // the first that it has dispatched and not combined; 0: none
}

// At says whether it has arrived there: at an operation, at one half of it, never at a Send or Recv.
func (r Reached) At(seq uint64) bool {
	if IsMessage(seq) {
		return false
	}
	op, half := Halved(seq)
	return op <= r.Op && (half == 0 || r.Owes == 0 || op < r.Owes)
}

// messages marks the sequence of a call that waits in Send or Recv, above those of all operations: then whether it sends
// (1 bit), a count that no other waiting call has (29), and its tag (32).
const messages = 1 << 62

// Message is the sequence of a waiting Send or Recv.
func Message(call uint64, tag uint32, send bool) uint64 {
	seq := messages | call&(1<<29-1)<<32 | uint64(tag)
	if send {
		seq |= 1 << 61
	}
	return seq
}

// IsMessage says that a sequence is one of Message.
func IsMessage(seq uint64) bool { return seq >= messages }

func (o Op) String() string {
	op, half := Halved(o.Seq)
	switch {
	case o.Group == Boundaries && o.Seq == 0:
		return "a Boundary"
	case o.Group == Boundaries:
		return fmt.Sprintf("Boundary %d", o.Seq)
	case !IsMessage(o.Seq) && half > 0:
		return fmt.Sprintf("the combine of op %d of group %x", op, o.Group)
	case !IsMessage(o.Seq):
		return fmt.Sprintf("op %d of group %x", op, o.Group)
	case o.Seq&(1<<61) != 0:
		return fmt.Sprintf("a send with tag %d of group %x", uint32(o.Seq), o.Group)
	}
	return fmt.Sprintf("a receive with tag %d of group %x", uint32(o.Seq), o.Group)
}

// Answer is what is known of a rank that an operation misses: an edge of the graph leads to it.
type Answer struct {
	Rank    int
	About   Op
	Mute    bool      // it does not answer: then nothing else is known
	Dead    bool      // it never will
	Arrived Reached   // in that group
	Waits   Op        // what it waits for itself; group 0: nothing
	Missing slots.Set // and for whom
	Held    bool      // it stands in a Boundary until a newcomer is in: it is not late

	// Concurrent is set if another thread of the rank has used the group of About since the wait began. The wait is then not
	// what keeps the rank from arriving.
	Concurrent bool
}

// Judge finds the sinks of the graph, who are late, or if there are none a ring, which is a deadlock. Only an operation
// whose deadline is over blames anybody. It returns places in as; as a ring, in the order of waiting.
func Judge(as []Answer, over func(Op) bool) (late, ring []int) {
	for i, a := range as {
		sink := a.Mute || !a.Arrived.At(a.About.Seq) && a.Waits.Group == 0 && !a.Held
		if sink && over(a.About) && !slices.ContainsFunc(late, func(j int) bool { return as[j].Rank == a.Rank }) {
			late = append(late, i)
		}
	}
	if len(late) > 0 {
		return late, nil
	}
	return nil, findRing(as, over)
}

// findRing looks for a ring of ranks, each waiting for an operation at which the next has not arrived. The answer of each
// is the one about the operation in which the one before it waits. A rank whose answers differ has moved: it is on none.
// Nor is a rank whose other thread still has time to arrive.
func findRing(as []Answer, over func(Op) bool) []int {
	state := map[int]Op{}
	var moved slots.Set
	for _, a := range as {
		if old, ok := state[a.Rank]; ok && old != a.Waits || a.Mute || a.Waits.Group == 0 {
			moved.Add(a.Rank)
		}
		state[a.Rank] = a.Waits
	}
	about := map[Op][]int{} // the answers about an operation, in their order
	for i, a := range as {
		about[a.About] = append(about[a.About], i)
	}
	var onPath, finished slots.Set
	var path []int
	var visit func(i int) []int
	visit = func(i int) []int {
		a := &as[i]
		if moved.Has(a.Rank) || a.Arrived.At(a.About.Seq) || a.Concurrent && !over(a.About) || finished.Has(a.Rank) {
			return nil
		}
		if onPath.Has(a.Rank) {
			ring := slices.Clone(path[slices.IndexFunc(path, func(j int) bool { return as[j].Rank == a.Rank }):])
			ring[0] = i // about the operation of the last one on the ring
			return ring
		}
		onPath.Add(a.Rank)
		path = append(path, i)
		for _, j := range about[a.Waits] {
			if a.Missing.Has(as[j].Rank) {
				if ring := visit(j); ring != nil {
					return ring
				}
			}
		}
		path = path[:len(path)-1]
		onPath.Del(a.Rank)
		finished.Add(a.Rank)
		return nil
	}
	for i := range as {
		if ring := visit(i); ring != nil {
			return ring
		}
	}
	return nil
}

// Late names a rank that is waited for.
func Late(a Answer) string {
	switch {
	case a.Dead:
		return fmt.Sprintf("rank %d is dead, and others wait for it in %v", a.Rank, a.About)
	case a.Mute:
		return fmt.Sprintf("rank %d is late: others wait for it in %v, and it does not respond", a.Rank, a.About)
	case IsMessage(a.About.Seq):
		return fmt.Sprintf("rank %d is late: another rank waits for it in %v, and it is not blocked in serry", a.Rank, a.About)
	}
	return fmt.Sprintf("rank %d is late: it has not arrived at %v, and is not blocked in serry", a.Rank, a.About)
}

// Deadlock names a ring. It starts at its lowest rank, so that all who find it say the same.
func Deadlock(ring []Answer) string {
	low := 0
	for i, a := range ring {
		if a.Rank < ring[low].Rank {
			low = i
		}
	}
	var s []string
	for i := range ring {
		a, b := ring[(low+i)%len(ring)], ring[(low+i+1)%len(ring)]
		s = append(s, fmt.Sprintf("rank %d waits in %v for rank %d", a.Rank, a.Waits, b.Rank))
	}
	return "deadlock: " + strings.Join(s, ", ")
}
