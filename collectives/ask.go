package collectives

import (
	"cmp"
	"errors"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// A gateway, or the rank that should speak for its host, may be stopped at any point. A rank that has waited for long
// therefore asks the remote members to send directly. Each answers on its event loop with what it has already sent
// another way, and sends the rest of that operation directly. From then on Missing names only ranks that are late
// themselves. Before, it may also name ranks that have arrived, and the wait-for graph never blames those.

// patience returns Config.AskAfter, or a quarter of the operation's timeout if that is shorter.
func (c *common) patience(o *Op) time.Duration {
	patience := cmp.Or(c.cfg.AskAfter, time.Second)
	if o.Deadline > 0 {
		return min(patience, o.Deadline/4)
	}
	return patience
}

// askIfSlow is called when an operation is blocked, and asks once its patience has run out.
// It asks again after pauses that grow fourfold, since the request or its answer may have met a full link.
func (c *Comm) askIfSlow(o *Op) {
	now, patience := c.mem.Now(), c.patience(o)
	if o.askAt == 0 {
		o.askAt, o.askedAll = now+patience, 0
	}
	if now < o.askAt {
		return
	}
	o.askedAll = min(o.askedAll+1, 4)
	o.askAt = now + patience<<(2*o.askedAll)
	raise(&c.askedFor, o.Seq)
	for _, p := range o.Ver.remotes { // even one whose hold has come: that may have overtaken its summary
		f := c.outbox.frameOf(o, wire.KindDone)
		f.Flags = flagAsk
		if errors.Is(c.outbox.send(p, f), device.ErrFull) {
			o.askAt = now + patience
		}
	}
}

// answer sends a member that has asked what it may lack. The request is recorded first, and the driver looks at it
// after it has published, so at least one of the two sends each frame.
func (c *Comm) answer(v *Version, p *peer, f *device.Frame) {
	raise(&p.asked, f.Seq)
	me, k := v.peers[c.cfg.Rank], keyOf(f)
	if me == nil {
		return
	}
	if k.seq > f.Completed {
		reply := func(kind wire.Kind, members uint64, payload []byte) {
			out := device.Frame{Payload: payload, Header: wire.Header{
				Kind: kind, Op: f.Op, Phase: k.phase, Version: k.epoch, Seq: k.seq, SetDigest: members, Total: uint64(len(payload)),
			}}
			_ = c.outbox.send(p, &out)
		}
		if x, ok := c.board.read(me, me.Rank, k, new([maxEntryBytes]byte)); ok && rankSet(x.payload).has(p.Rank) {
			reply(wire.KindData, x.members, x.payload[c.cfg.Shape.setBytes():])
		}
		if c.gateway.reached(me, k, stageHolds) {
			reply(wire.KindHold, 0, nil)
		}
	}
	if done := c.own.done.Load(); p.acks.sent < done && c.acknowledge(p, v, done, false) {
		p.acks.sent = done
	}
}
