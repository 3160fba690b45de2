package collectives

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// A gateway, or the rank that should speak for its host, may be stopped at any point. A rank that has waited for long
// therefore asks the remote members to send directly. Each answers on its event loop with what it has already sent
// another way, and sends the rest of that operation directly. From then on Missing names only ranks that are late
// themselves. Before, it may also name ranks that have arrived, and the wait-for graph never blames those.

// askAfter is how long an operation waits before it asks, unless a quarter of its timeout is shorter.
const askAfter = time.Second

// askIfSlow is called when an operation is blocked. It asks again after each interval, since a link may have been full.
func (c *Comm) askIfSlow(o *Op) {
	now, patience := c.mem.Now(), askAfter
	if o.Deadline > 0 {
		patience = min(patience, o.Deadline/4)
	}
	if o.askAt == 0 {
		o.askAt = now + patience
	}
	if now < o.askAt {
		return
	}
	o.askAt = now + patience
	raise(&c.askedFor, o.Seq)
	for _, p := range o.Ver.remotes { // even one whose hold has come: that may have overtaken its summary
		f := c.outbox.frameOf(o, wire.KindDone)
		f.Flags = flagAsk
		_ = c.outbox.send(p, f)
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
