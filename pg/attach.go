package pg

import (
	"encoding/binary"
	"fmt"

	"github.com/serry-project/serry/pg/internal/experts"
)

// groupRecord is what a joiner needs to create one of its rank's groups. The members send it ahead of the program's attached bytes:
//
//	count (4), then for each group {id (8), creation time (8), use (8), options (26), has a loss (1),
//	then if it has {epoch (8), lost ranks (2), rank (2) each, length of the reason (4), reason},
//	ranks (2), host (8) each, length of the state (4), state, length of the experts (4), experts}
//
// The loss stands for all those that the members have not reported to their callers yet. They will report it after the Boundary, and
// the joiner must do so at the same point.
type groupRecord struct {
	createdAt uint64 // see groupDirectory
	use       uint64 // Group.nameUse
	opts      Options
	loss      *RankLost     // nil: there is none
	hosts     []uint64      // epState.hosts
	state     []byte        // epState.joinerState
	experts   experts.Table // epState.experts
	unknown   bool          // every member that knew the group has died, so the group must fail
}

// maxRecords is the most bytes that the groups' records may take. A Welcome has room for them beside MaxAttach.
const maxRecords = 8 << 20

// encodeAttach returns the state for a joiner: the records of this process's groups, with their unreported losses, and the program's bytes.
func (w *World) encodeAttach(losses map[uint64][]*RankLost, user []byte) ([]byte, error) {
	if len(user) > MaxAttach {
		return nil, fmt.Errorf("attach returned %d bytes for the joining rank; the limit is %d", len(user), MaxAttach)
	}
	le := binary.LittleEndian
	gs := w.Groups()
	b := le.AppendUint32(nil, uint32(len(gs)))
	for _, g := range gs {
		b = g.opts.encode(le.AppendUint64(le.AppendUint64(le.AppendUint64(b, g.id), w.groups.createdAt(g.id)), g.nameUse))
		if e := mergeLosses(losses[g.id]); e == nil {
			b = append(b, 0)
		} else {
			b = le.AppendUint64(append(b, 1), e.Epoch)
			b = le.AppendUint16(b, uint16(len(e.Slots)))
			for _, s := range e.Slots {
				b = le.AppendUint16(b, uint16(s))
			}
			b = le.AppendUint32(b, uint32(len(e.Why)))
			b = append(b, e.Why...)
		}
		hosts, state := g.forEP.firstHosts(), g.forEP.inherited
		if f := g.forEP.joinerState.Load(); f != nil {
			state = (*f)()
		}
		b = le.AppendUint16(b, uint16(len(hosts)))
		for _, host := range hosts {
			b = le.AppendUint64(b, host)
		}
		b = append(le.AppendUint32(b, uint32(len(state))), state...)
		table := g.forEP.expertTable().Encode()
		b = append(le.AppendUint32(b, uint32(len(table))), table...)
	}
	if len(b) > maxRecords {
		return nil, fmt.Errorf("describing the %d groups of rank %d to the joining rank takes %d bytes; the limit is %d: close the groups that are not needed",
			len(gs), w.proc.rank, len(b), maxRecords)
	}
	return append(b, user...), nil
}

func decodeAttach(b []byte) (map[uint64]groupRecord, []byte, error) {
	all := len(b)
	short := false
	take := func(n int) []byte {
		short = short || n > len(b)
		if short {
			return make([]byte, max(n, 8))
		}
		x := b[:n]
		b = b[n:]
		return x
	}
	u16 := func() int { return int(binary.LittleEndian.Uint16(take(2))) }
	u32 := func() int { return int(binary.LittleEndian.Uint32(take(4))) }
	u64 := func() uint64 { return binary.LittleEndian.Uint64(take(8)) }
	m := map[uint64]groupRecord{}
	for n := u32(); n > 0 && !short; n-- {
		id := u64()
		x := groupRecord{createdAt: u64(), use: u64()}
		x.opts.decode(take(optionsBytes))
		if take(1)[0] != 0 {
			e := &RankLost{Epoch: u64()}
			for i := u16(); i > 0 && !short; i-- {
				e.Slots = append(e.Slots, u16())
			}
			e.Why = string(take(min(u32(), len(b)+1)))
			x.loss = e
		}
		for k := u16(); k > 0 && !short; k-- {
			x.hosts = append(x.hosts, u64())
		}
		x.state = append(x.state, take(min(u32(), len(b)+1))...)
		var err error
		x.experts, err = experts.ParseTable(take(min(u32(), len(b)+1)))
		short = short || err != nil
		m[id] = x
	}
	if short {
		return nil, nil, fmt.Errorf("serry: cannot decode the state that the members attached (%d bytes): run the same serry release on all ranks", all)
	}
	return m, b, nil
}
