// Package ops names a group's operations and their outcomes, for metrics, the flight recorder and status reports. The names never change.
// The numbers are valid only within one process.
package ops

import "strconv"

// Op is an operation of a group. The zero value is invalid.
type Op uint8

// The operations. Up to Exchange the numbers are those of collectives.Kind.
const (
	Barrier Op = iota + 1
	AllReduce
	AllGather
	AllToAll
	Broadcast
	Exchange // dispatch and combine
	ReduceScatter
	Reduce
	Gather
	Scatter
	Send
	Recv
	Boundary
	NumOps // one more than the last
)

var opNames = [NumOps]string{Barrier: "barrier", AllReduce: "all_reduce", AllGather: "all_gather", AllToAll: "all_to_all",
	Broadcast: "broadcast", Exchange: "exchange", ReduceScatter: "reduce_scatter", Reduce: "reduce", Gather: "gather",
	Scatter: "scatter", Send: "send", Recv: "recv", Boundary: "boundary"}

func (o Op) String() string {
	if o > 0 && o < NumOps {
		return opNames[o]
	}
	return "operation " + strconv.Itoa(int(o))
}

// Local reports whether the operation is outside its group's order, as Send, Recv and Boundary are.
func (o Op) Local() bool { return o == Send || o == Recv || o == Boundary }

// Outcome is how an operation ended. The zero value means that it has not ended.
type Outcome uint8

// The outcomes.
const (
	OK         Outcome = iota + 1
	RankLost           // a loss has failed it, in a Raise group
	SourceLost         // the only source of the data was lost
	Failed             // the group has failed permanently
	Late               // a Send or Recv missed its deadline
	Evicted            // the others have gone on without this process
	NoQuorum           // too few members can be reached
	AllGone            // no member is alive any more
	Closed             // this process closed or left the group, or gave up the operation
	NumOutcomes
)

var outcomeNames = [NumOutcomes]string{OK: "ok", RankLost: "rank_lost", SourceLost: "source_lost", Failed: "failed", Late: "late",
	Evicted: "evicted", NoQuorum: "no_quorum", AllGone: "all_gone", Closed: "closed"}

func (o Outcome) String() string {
	if o > 0 && o < NumOutcomes {
		return outcomeNames[o]
	}
	return "outcome " + strconv.Itoa(int(o))
}
