// Package waitfor analyses a world's wait-for graph. It finds the ranks that hold up the others, and describes them in a sentence. The
// state machine of package fault uses it when an operation times out, and `serry status` uses it on a snapshot, so both give the same
// explanation.
package waitfor

import (
	"fmt"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/slots"
)

// Op is something that a rank waits for. Seq is an operation's sequence number in the group, or the result of Half or Message.
type Op struct{ Group, Seq uint64 }

// Boundaries is the Group of an Op whose Seq is the number of a Boundary. No real group has this id.
const Boundaries = 1 << 63

// combine is set in a sequence number that means the operation's second half.
const combine = 1 << 61

// Half returns the sequence number of one half of an operation. Half 0 is the dispatch, or the whole of any other operation. Half 1 is the
// combine.
func Half(seq uint64, half uint8) uint64 {
	if half > 0 {
		seq |= combine
	}
	return seq
}

// Halved is the inverse of Half.
func Halved(seq uint64) (op uint64, half uint8) { return seq &^ combine, uint8(seq & combine >> 61) }

// Reached says how far a rank has come in the order of a group.
type Reached struct {
	Op   uint64 // the last operation at which it has arrived
	Owes uint64 // the first operation that it has dispatched and not combined, or 0
}

// At reports whether the rank has arrived at an operation, or at one half of it. It is always false for a Send or Recv.
func (r Reached) At(seq uint64) bool {
	if IsMessage(seq) {
		return false
	}
	op, half := Halved(seq)
	return op <= r.Op && (half == 0 || r.Owes == 0 || op < r.Owes)
}

// messages is set in the sequence number of a waiting Send or Recv, which puts it above those of all operations. The lower bits say whether
// it is a Send (1 bit), and hold a number that is unique among the waiting calls (29 bits) and the tag (32 bits).
const messages = 1 << 62

// Message returns the sequence number of a waiting Send or Recv.
func Message(call uint64, tag uint32, send bool) uint64 {
	seq := messages | call&(1<<29-1)<<32 | uint64(tag)
	if send {
		seq |= 1 << 61
	}
	return seq
}

// IsMessage reports whether a sequence number comes from Message.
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

// Answer describes a rank that the operation About waits for. It is one edge of the graph.
type Answer struct {
	Rank    int
	About   Op
	Mute    bool      // it does not answer, so the fields below Dead are unknown
	Dead    bool      // it will never answer
	Arrived Reached   // how far it has come in the group of About
	Waits   Op        // what it waits for itself; the group is 0 if it does not wait
	Missing slots.Set // the ranks that it waits for
	Held    bool      // it waits in a Boundary for a joining rank, so it is not late

	// Concurrent is set if another thread of the rank has used the group of About since the wait began. The wait is then not
	// what keeps the rank from arriving.
	Concurrent bool
}

// Judge finds the late ranks, which are waited for and wait for nobody themselves. If there are none, it looks for a cycle, which is a
// deadlock. A rank is late only for an operation whose deadline is over. The results are indexes into as, and ring is in the order of
// waiting.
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

// findRing looks for a cycle of ranks, each of which waits in an operation at which the next has not arrived. For each rank it returns the
// answer about its predecessor's operation. A rank whose answers differ has made progress, and is in no cycle. Nor is a rank whose other
// thread still has time to arrive.
func findRing(as []Answer, over func(Op) bool) []int {
	state := map[int]Op{}
	var moved slots.Set
	for _, a := range as {
		if old, ok := state[a.Rank]; ok && old != a.Waits || a.Mute || a.Waits.Group == 0 {
			moved.Add(a.Rank)
		}
		state[a.Rank] = a.Waits
	}
	about := map[Op][]int{} // the indexes of the answers about each operation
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
			ring[0] = i // the answer about the operation of the cycle's last rank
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

// Late describes a rank that others wait for.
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

// DeadlockPrefix marks the reason of a group that has failed because of a deadlock.
const DeadlockPrefix = "deadlock: "

// Deadlock describes a cycle. It starts at the lowest rank, so that all ranks that find the cycle produce the same text.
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
	return DeadlockPrefix + strings.Join(s, ", ")
}

// FailedProbation follows the rank in the reason for which a joiner is evicted after a mismatch or deadlock.
const FailedProbation = "has just joined, and its calls do not match the others'"

// OutOfStep follows the rank in the reason for which most ranks evict an established one.
const OutOfStep = "is out of step"
