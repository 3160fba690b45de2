package collectives

import (
	"cmp"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/wire"
)

// forwarder recovers a lost member's data for an operation at or below a cut. The driver requests the data from other survivors, and their
// event loops answer.
type forwarder struct{ *common }

// askEvery is the first interval between requests. The peer may not know of the cut yet, or its link may be full.
// It doubles whenever all members have been asked, up to a twentieth of Config.AskAfter.
const askEvery = 2 * time.Millisecond

// ask requests the missing contributions of lost members. The operation is at or below the cut, so some survivor has them.
func (fw *forwarder) ask(o *Op) {
	if !fw.mayAsk(o) {
		return
	}
	now := fw.cur.Load()
	for r := o.arrived; r < fw.size; r++ {
		p := o.Ver.peers[r]
		if p == nil || p.Arena != nil || (now.peers[r] != nil && now.peers[r].Inc == p.Inc) || fw.inbox.lookup(r, o.Ver.Epoch, o.Seq, o.Phase) != nil {
			continue
		}
		fw.need(o, r, o.Phase)
	}
}

func (fw *forwarder) mayAsk(o *Op) bool {
	t := fw.mem.Now()
	sweeps := max(o.asks-1, 0) * askAtOnce / max(fw.size, askAtOnce)
	pause := max(askEvery, min(askEvery<<min(sweeps, 20), cmp.Or(fw.cfg.AskAfter, time.Second)/20))
	fw.waker.retryWithin(pause)
	if o.asked != 0 && t-o.asked < pause {
		return false
	}
	o.asked = t
	o.asks++
	return true
}

// askAtOnce limits how many ranks are asked at a time, because every one that has the data sends all of it.
const askAtOnce = 8

// need asks the next askAtOnce members for the contribution of a rank.
func (fw *forwarder) need(o *Op, rank int, phase uint8) {
	v := fw.cur.Load()
	others := slices.Concat(v.locals, v.remotes)
	for i := range min(askAtOnce, len(others)) {
		if q := others[(fw.cfg.Rank+o.asks*askAtOnce+i)%len(others)]; q.Send != nil {
			f := fw.outbox.frameOf(o, wire.KindNeed)
			f.Tag, f.Phase = uint32(rank), phase
			fw.outbox.send(q, f)
		}
	}
}

// answer forwards the contribution of the rank in f.Tag, if this rank has it. It serves only contributions that are the same for every
// receiver. The whole contribution is forwarded, because the receiver may be the next survivor to be asked.
func (fw *forwarder) answer(to int, f *device.Frame) {
	r := int(f.Tag)
	if r >= fw.size {
		return
	}
	h, data := fw.inbox.fromInbox(r, f)
	if data == nil && f.Phase != resultPhase {
		h, data = fw.fromStaging(r, f)
	}
	if data == nil {
		return
	}
	v := fw.cur.Load()
	dst := v.peers[to]
	if dst == nil || dst.Send == nil || !h.whole && !Kind(h.kind).sameResultOnAll() || len(data) > wire.MaxPayload-callBytes {
		return
	}
	b := make([]byte, callBytes+len(data))
	h.put(b)
	copy(b[callBytes:], data)
	out := device.Frame{Payload: b}
	out.Kind, out.Tag, out.Phase = wire.KindForward, uint32(r), f.Phase
	out.Version, out.Seq, out.Total = f.Version, f.Seq, uint64(len(b))
	out.CallDigest = h.digest
	if w := fw.versionOf(f.Version); w != nil {
		out.SetDigest = w.digest
	}
	fw.outbox.send(dst, &out)
}

// fromStaging copies the contribution of a local rank, dead or alive, from its staging buffer.
func (fw *forwarder) fromStaging(r int, f *device.Frame) (h header, data []byte) {
	for v := fw.first.Load(); v != nil; v = v.next.Load() {
		if v.Epoch != f.Version {
			continue
		}
		p := v.peers[r]
		a := fw.own
		if r != fw.cfg.Rank {
			if p == nil || p.Arena == nil {
				return h, nil
			}
			a, _ = fw.bind(p)
			if a == nil {
				return h, nil
			}
		}
		s := &a.staging[fw.stagingIndex(f.Seq, f.Phase)]
		w := s.pub.Load()
		if w>>stampShift != stampOf(f.Version, f.Seq) || w&sealedBit == 0 {
			return h, nil
		}
		h.get(s.call)
		n := h.length
		if h.whole {
			n = le.Uint64(s.wholeSize(r))
		}
		if n > uint64(len(s.data)) {
			return h, nil
		}
		data = make([]byte, n, n+1)
		fw.mem.Copy(data, s.data[:n])
		if host.Recheck(s.pub) != w {
			return h, nil
		}
		return h, data
	}
	return h, nil
}
