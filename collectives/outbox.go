package collectives

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// outbox sends the group's frames. Any goroutine may call send, but only the driver may call frameOf and frame.
type outbox struct {
	*common
	outgoing device.Frame
	buf      []byte   // scratch memory for the payload of one frame
	pieces   [][]byte // scratch memory for the list of its pieces
	cork     device.Cork
}

// frameOf returns a frame with the operation's header. To avoid an allocation, the frame is reused by the next call.
func (ob *outbox) frameOf(o *Op, kind wire.Kind) *device.Frame {
	ob.outgoing = device.Frame{Header: wire.Header{
		Kind: kind, Op: uint8(o.Kind), Phase: o.Phase, Version: o.Ver.Epoch, Seq: o.Seq, SetDigest: o.Ver.digest, CallDigest: o.h.digest,
	}}
	return &ob.outgoing
}

// frame returns scratch memory for a payload of n bytes.
func (ob *outbox) frame(n int) []byte {
	if cap(ob.buf) < n {
		ob.buf = make([]byte, n)
	}
	return ob.buf[:n]
}

// sendCorked is like send, but lets the link write the frame together with later ones. Only the driver may call it, and must call
// cork.Flush before its step ends. Fewer writes are faster, because each ends with a short packet.
func (ob *outbox) sendCorked(p *peer, f *device.Frame) error {
	if p.Gathers {
		f.Cork = &ob.cork
	}
	return ob.send(p, f)
}

// send fills in the sender, the receiver and this rank's progress, and sends the frame. Callers need to handle only ErrFull, because the
// mesh reports any other error to the membership protocol.
func (ob *outbox) send(p *peer, f *device.Frame) error { return ob.sendDone(p, f, ob.own.done.Load()) }

func (ob *outbox) sendDone(p *peer, f *device.Frame, done uint64) error {
	isAck := f.Kind == wire.KindDone
	f.Group, f.Completed = ob.cfg.Group, done
	f.Slot, f.To, f.ToInc = uint16(ob.cfg.Slots[ob.cfg.Rank]), uint16(p.Slot), p.Inc
	if me := ob.cur.Load().peers[ob.cfg.Rank]; me != nil {
		f.Inc = me.Inc
	}
	f.Length = uint32(bytesIn(f.Payload, f.Pieces))
	err := p.Send(f)
	if err == nil && !isAck {
		raise(&p.acks.carried, done+1)
	}
	return err
}
