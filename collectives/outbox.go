package collectives

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// outbox sends the group's frames. Any goroutine may call send, but frameOf and frame are the driver's.
type outbox struct {
	*common
	outgoing device.Frame
	buf      []byte // scratch of one frame
}

// frameOf is a frame of an operation, until the next call: the driver has one, so that none is allocated.
func (ob *outbox) frameOf(o *Op, kind wire.Kind) *device.Frame {
	ob.outgoing = device.Frame{Header: wire.Header{
		Kind: kind, Op: uint8(o.Kind), Phase: o.Phase, Version: o.Ver.Epoch, Seq: o.Seq, SetDigest: o.Ver.digest, CallDigest: o.h.digest,
	}}
	return &ob.outgoing
}

// frame is scratch for a payload of n bytes.
func (ob *outbox) frame(n int) []byte {
	if cap(ob.buf) < n {
		ob.buf = make([]byte, n)
	}
	return ob.buf[:n]
}

// send fills in who we are and sends. An error other than ErrFull is evidence, which the mesh keeps: it is not ours.
func (ob *outbox) send(p *peer, f *device.Frame) error { return ob.sendDone(p, f, ob.own.done.Load()) }

func (ob *outbox) sendDone(p *peer, f *device.Frame, done uint64) error {
	f.Group, f.Completed = ob.cfg.Group, done
	f.Slot, f.To, f.ToInc = uint16(ob.cfg.Slots[ob.cfg.Rank]), uint16(p.Slot), p.Inc
	if me := ob.cur.Load().peers[ob.cfg.Rank]; me != nil {
		f.Inc = me.Inc
	}
	f.Length = uint32(len(f.Payload))
	return p.Send(f)
}
