package mesh

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/rma"
)

// Before a one-sided access over RDMA, the initiator asks the target to grant access to the memory. Package rma normally sends these
// requests and their answers over its own TCP connections. While the link is on a rail, they travel in frames on the link instead, which is
// faster. In such a frame, Seq identifies rma's connection, and Op is one of the following.
const (
	opGrantRequest = iota
	opGrantAnswer
)

// grantRelay adapts a Peer to rma.Relay.
type grantRelay struct{ *Peer }

func (p grantRelay) Ask(lane uint64, request []byte) bool {
	return p.rail.conn.Load() != nil && p.sendGrant(opGrantRequest, lane, request) == nil
}

func (p grantRelay) Reply(lane uint64, answer []byte) {
	_ = p.sendGrant(opGrantAnswer, lane, answer) // if the link has failed, rma's connection ends with it, so the error needs no handling
}

func (p *Peer) sendGrant(op uint8, lane uint64, payload []byte) error {
	p.m.Expect()
	return p.base.SendHeader(wire.Header{Kind: wire.KindGrant, Op: op, Seq: lane, Length: uint32(len(payload))}, payload, nil)
}

// grantFrame passes a frame of kind wire.KindGrant to package rma. It does not wait for memory to be pinned.
func (p *Peer) grantFrame(f *device.Frame) {
	if f.Op == opGrantRequest {
		p.m.channel.Server().Ask(f.Seq, f.Payload, grantRelay{p})
	} else if r, ok := p.Remote().(*rma.Remote); ok {
		r.Answer(f.Seq, f.Payload)
	}
}
