package flight

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	pickle "github.com/kisielk/og-rek"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/ops"
)

// torchVersion is the version of torch's dump format. From version 2.7 on, torch's analyser matches operations in the same way.
const torchVersion = "2.10"

// torchBackend is the prefix of operation names. torch's analyser accepts only its own backends, and has no special cases for gloo.
const torchBackend = "gloo:"

var torchTypes = map[dtype.DType]string{
	dtype.F32: "Float", dtype.BF16: "BFloat16", dtype.F16: "Half", dtype.F64: "Double", dtype.F8E4M3: "Float8_e4m3fn", dtype.F8E5M2: "Float8_e5m2",
	dtype.C64: "ComplexFloat", dtype.C128: "ComplexDouble", dtype.I8: "Char", dtype.I16: "Short", dtype.I32: "Int", dtype.I64: "Long",
	dtype.U8: "Byte", dtype.U16: "UInt16", dtype.U32: "UInt32", dtype.U64: "UInt64", dtype.Bool: "Bool",
}

// torchNames holds torch's names for the operations. Any other operation is written as a barrier, for which the analyser compares only the
// order.
var torchNames = [ops.NumOps]string{ops.AllReduce: "all_reduce", ops.AllGather: "all_gather", ops.AllToAll: "all_to_all",
	ops.Broadcast: "broadcast", ops.Exchange: "all_to_all", ops.ReduceScatter: "reduce_scatter", ops.Reduce: "reduce", ops.Gather: "gather",
	ops.Scatter: "scatter"}

type torchDump struct {
	Version string                 `pickle:"version"`
	Lib     string                 `pickle:"comm_lib_version"`
	Entries []torchEntry           `pickle:"entries"`
	Config  map[string]torchGroup  `pickle:"pg_config"`
	Status  map[string]torchStatus `pickle:"pg_status"`
}

type torchGroup struct {
	Name  string `pickle:"name"`
	Desc  string `pickle:"desc"`
	Ranks string `pickle:"ranks"` // a list in Python's syntax
}

// torchStatus holds the last sequence number that reached each state, or -1.
type torchStatus struct {
	Enqueued  int64 `pickle:"last_enqueued_collective"`
	Started   int64 `pickle:"last_started_collective"`
	Completed int64 `pickle:"last_completed_collective"`
}

type torchEntry struct {
	Record     int64        `pickle:"record_id"`
	Group      int          `pickle:"pg_id"`
	Process    pickle.Tuple `pickle:"process_group"` // the group's name and description
	Seq        int64        `pickle:"collective_seq_id"`
	P2PSeq     int64        `pickle:"p2p_seq_id"`
	OpID       int64        `pickle:"op_id"`
	Name       string       `pickle:"profiling_name"`
	Created    int64        `pickle:"time_created_ns"`
	InSizes    [][]int64    `pickle:"input_sizes"`
	InTypes    []string     `pickle:"input_dtypes"`
	OutSizes   [][]int64    `pickle:"output_sizes"`
	OutTypes   []string     `pickle:"output_dtypes"`
	State      string       `pickle:"state"`
	Started    any          `pickle:"time_discovered_started_ns"` // None if the operation never waited
	Completed  any          `pickle:"time_discovered_completed_ns"`
	Retired    bool         `pickle:"retired"`
	TimeoutMS  int64        `pickle:"timeout_ms"`
	P2P        bool         `pickle:"is_p2p"`
	Thread     string       `pickle:"thread_id"`
	ThreadName string       `pickle:"thread_name"`
	Frames     []string     `pickle:"frames"` // empty: the hot path captures no stacks
}

// WriteTorch writes the pickle that torch.distributed.flight_recorder reads. It omits sends and receives, because the analyser expects
// every rank of a process group in every operation.
//
// The analyser assumes that a rank's entries have no gaps from its first record_id on. It finds the highest first record_id of any rank,
// and drops the earlier entries of all ranks. So WriteTorch writes only the period for which all groups still have their records. A
// record_id must mean the same on all ranks, so it is the sequence number of the latest operation of the world group. torch simply counts a
// process's operations, but that would be wrong for a process that joined later.
func (s *State) WriteTorch(w io.Writer) error {
	return pickle.NewEncoderWithConfig(w, &pickle.EncoderConfig{Protocol: 2, StrictUnicode: true}).Encode(s.torch())
}

// assignRecordIDs returns the entries that can be written, their record_ids, and the record_id from which there is no gap.
func assignRecordIDs(all []Entry, gaps []gap) (es []Entry, ids []uint64, from uint64) {
	all = slices.DeleteFunc(all, func(e Entry) bool { return e.op.Local() || e.Set == nil })
	at := make([]uint64, len(all))
	pos := uint64(0)
	if k := slices.IndexFunc(all, func(e Entry) bool { return e.world }); k >= 0 {
		pos = all[k].Seq - min(all[k].Seq, 1)
	}
	for i := range all {
		if all[i].world {
			pos = max(pos, all[i].Seq)
		}
		at[i] = pos
	}
	for _, g := range gaps {
		if g.world {
			from = max(from, g.oldest)
		} else if k := slices.IndexFunc(all, func(e Entry) bool { return e.Created >= g.since }); k >= 0 {
			from = max(from, at[k]+1)
		}
	}
	for i := range all {
		if at[i] >= from {
			es, ids = append(es, all[i]), append(ids, at[i])
		}
	}
	if len(es) > 0 || len(all) == 0 {
		return es, ids, from
	}
	// The world's group has been idle for too long to number the entries by its operations. Count the entries instead, as torch does.
	since := int64(0)
	from = 0
	for _, g := range gaps {
		from += g.n
		since = max(since, g.since)
	}
	for i := range all {
		if all[i].Created < since {
			from++
		} else {
			es, ids = append(es, all[i]), append(ids, from+uint64(len(es)))
		}
	}
	return es, ids, from
}

func (s *State) torch() *torchDump {
	all, records, from := assignRecordIDs(s.collect())
	d := &torchDump{Version: torchVersion, Entries: []torchEntry{}, Config: map[string]torchGroup{}, Status: map[string]torchStatus{}}
	if len(all) > 0 && records[0] > max(from, 1) {
		d.mark(int64(from), &all[0])
	}
	ids := map[string]int{} // the numbers of the process groups, by name
	for i := range all {
		e := &all[i]
		name := fmt.Sprintf("%s@%d", e.Group, e.Epoch)
		desc := cmp.Or(e.Name, "undefined") // torch's value for a group without a description
		id, ok := ids[name]
		if !ok {
			id = len(d.Config)
			ids[name] = id
			d.Config[name] = torchGroup{name, desc, "[" + strings.Trim(strings.Join(strings.Fields(fmt.Sprint(e.Set)), ", "), "[]") + "]"}
		}
		key := fmt.Sprint(id)
		last, ok := d.Status[key]
		if !ok {
			last = torchStatus{-1, -1, -1}
		}
		t := torchEntry{
			Record: int64(records[i]), Group: id, Process: pickle.Tuple{name, desc}, Seq: int64(e.Seq), OpID: int64(e.Seq),
			Created: e.Created, State: Scheduled, TimeoutMS: e.limit, Retired: e.State == Ended,
		}
		t.shape(e)
		last.Enqueued = max(last.Enqueued, t.Seq)
		if e.Started != 0 || e.out == ops.OK {
			t.State, t.Started = Started, cmp.Or(e.Started, e.Created)
			last.Started = max(last.Started, t.Seq)
		}
		if e.out == ops.OK {
			t.State, t.Completed = "completed", e.Ended
			last.Completed = max(last.Completed, t.Seq)
		}
		d.Status[key] = last
		d.Entries = append(d.Entries, t)
	}
	return d
}

// mark begins a dump with a dummy entry, in a process group that has only this rank. Its record_id tells the analyser from where this
// rank's entries have no gaps. Without it, the first real entry of a process that joined later would make the analyser drop the other
// ranks' earlier entries.
func (d *torchDump) mark(from int64, first *Entry) {
	name := fmt.Sprintf("rank%d", first.Rank)
	d.Config[name] = torchGroup{name, "remembered from here", fmt.Sprintf("[%d]", first.Rank)}
	d.Status["0"] = torchStatus{1, 1, 1}
	d.Entries = append(d.Entries, torchEntry{
		Record: from, Process: pickle.Tuple{name, "remembered from here"}, Seq: 1, OpID: 1, Name: torchBackend + "barrier",
		Created: first.Created, State: "completed", Started: first.Created, Completed: first.Created, Retired: true,
	})
}

// shape fills in the name and the sizes, which the analyser compares between ranks. A size that may legitimately differ is left empty,
// which the analyser treats as unknown.
func (t *torchEntry) shape(e *Entry) {
	name := cmp.Or(torchNames[e.op%ops.NumOps], "barrier")
	t.Name = torchBackend + name
	if name == "barrier" {
		return
	}
	in, out := []int64{int64(e.BytesIn / e.size)}, []int64{int64(e.BytesOut / e.size)}
	switch e.op {
	case ops.Broadcast: // a rank other than the root may have passed only an input or only an output
		in = []int64{max(in[0], out[0])}
		out = in
	case ops.AllGather:
		if e.uneven {
			in = nil
		}
		if e.uneven || !e.whole { // the output is not the input times the number of active ranks
			t.Name += "_v"
		}
	case ops.ReduceScatter:
		if e.uneven {
			out = nil
		}
		if e.uneven || !e.whole {
			t.Name += "_v"
		}
	case ops.Reduce:
		out = in // torch describes this operation with one tensor as both input and output, on all ranks
	case ops.Gather:
		if e.uneven {
			in = nil
		}
	case ops.Scatter:
		if e.uneven {
			out = nil
		}
	case ops.Exchange:
		in, out = nil, nil // the sender alone knows the sizes
	case ops.AllToAll:
		if !e.whole { // the total lacks the data for the lost ranks
			in, out = nil, nil
		}
	}
	dt := cmp.Or(torchTypes[e.dt], "Byte")
	t.InSizes, t.OutSizes, t.InTypes, t.OutTypes = [][]int64{in}, [][]int64{out}, []string{dt}, []string{dt}
}
