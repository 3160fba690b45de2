package rma

import (
	"fmt"
	"io"
	"math"
	"net"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/rails"
)

// A connection whose hello has flagRails is the control connection of an RDMA connection. After the hellos, the initiator sends requests
// and the target answers each. A message consists of its length (4 bytes), its checksum (4) and its fields. A request begins with its kind.
// An answer begins with an error text, and has its other fields only if that text is empty. For each kind, the table lists the fields of
// the request, and then those of the answer:
//
//	ports    nothing                          those near the target's GPU memory (with flagNear), the target's ports
//	connect  a port, the initiator's address  the target's address, the size of its pieces, its probe
//	grant    keys and pieces                  a grant for each
//	locate   the same (with featureLayouts)   the same, but the region's layout in place of a grant that another port should give
//	fence    a lane                           nothing
//	flush    nothing                          whether the completed writes are now visible on the GPUs that it has granted
//	bounce   see bounce.go
const (
	controlPorts uint8 = iota + 1
	controlConnect
	controlGrant
	controlFence
	controlFlush
	controlBounce
	controlLocate

	controlHeader = 8
	maxControl    = 32 << 10
	maxGrants     = 2 * maxEntries // a part of a slice lies in at most two pieces
)

// control reads and writes the messages of a control connection. Each direction is for one goroutine.
type control struct {
	conn   net.Conn
	near   bool  // both hellos have flagNear
	theirs hello // the target's hello; set only at the initiator
	header [controlHeader]byte
	in     []byte
	out    codec.Encoder
}

// begin starts a message, whose fields the caller appends.
func (c *control) begin() *codec.Encoder {
	c.out = c.out[:0]
	c.out.U64(0)
	return &c.out
}

func (c *control) write() error {
	le.PutUint32(c.out, uint32(len(c.out)-controlHeader))
	le.PutUint32(c.out[4:], wire.Checksum(0, c.out[controlHeader:]))
	_, err := c.conn.Write(c.out)
	return err
}

// read returns the fields of the next message. They are valid until another message is read.
func (c *control) read() ([]byte, error) {
	if _, err := io.ReadFull(c.conn, c.header[:]); err != nil {
		return nil, err
	}
	n := le.Uint32(c.header[:])
	if n > maxControl {
		return nil, errControl
	}
	if cap(c.in) < int(n) {
		c.in = make([]byte, n)
	}
	b := c.in[:n]
	if _, err := io.ReadFull(c.conn, b); err != nil {
		return nil, err
	}
	if wire.Checksum(0, b) != le.Uint32(c.header[4:]) {
		return nil, errControl
	}
	return b, nil
}

var errControl = fmt.Errorf("%w: a malformed RDMA control message", errCorrupt)

// parseAnswer returns the fields of an answer, or the target's error.
func parseAnswer(b []byte) (codec.Decoder, error) {
	d := codec.Decoder{Rest: b}
	switch text := d.Bytes(); {
	case d.Bad:
		return d, errControl
	case len(text) > 0 && d.Bool():
		return d, rails.NewPinError("at the peer: " + string(text))
	case len(text) > 0:
		return d, fmt.Errorf("at the peer: %s", text)
	}
	return d, nil
}

// appendOutcome appends the first field of an answer: the text of err, or an empty text for success.
func appendOutcome(e *codec.Encoder, err error) {
	if err == nil {
		e.U32(0)
		return
	}
	text := err.Error()
	e.Text(text[:min(len(text), maxControl/2)])
	e.Bool(rails.IsPinError(err))
}

// AppendPorts encodes a list of ports for a peer.
func AppendPorts(e *codec.Encoder, ports []rdma.Port) {
	e.U8(uint8(len(ports)))
	for _, p := range ports {
		ip, _ := p.IP.MarshalBinary()
		e.Text(p.Device)
		e.U8(uint8(p.Number))
		e.U8(uint8(p.Fabric))
		e.U64(p.Subnet)
		e.Bytes(ip)
		e.U64(math.Float64bits(p.Gbps))
	}
}

// ParsePorts decodes the result of AppendPorts, which must be the last field of the message.
func ParsePorts(d *codec.Decoder) (ports []rdma.Port, err error) {
	for n := d.U8(); n > 0 && !d.Bad; n-- {
		p := rdma.Port{Device: d.Text(), Number: int(d.U8()), Fabric: rdma.Fabric(d.U8()), Subnet: d.U64()}
		if p.IP.UnmarshalBinary(d.Bytes()) != nil {
			return nil, errControl
		}
		p.Gbps = math.Float64frombits(d.U64())
		ports = append(ports, p)
	}
	if !d.Complete() || len(ports) > rails.Max {
		return nil, errControl
	}
	return ports, nil
}

// pieceID identifies a piece by the region's slot in the target's table (Key.ID) and the piece's index.
type pieceID struct{ slot, index uint64 }

// grant is a rails.Grant for one key. Its Size is 0 if the key is not valid.
type grant struct {
	secret uint64
	rails.Grant
}

// Flags in the byte of a grant's access rights. A layout's ports and shift take the place of the address and the key.
const (
	grantFlush  = 1 << 7
	grantBounce = 1 << 6
	grantLayout = 1 << 5
	grantFirm   = 1 << 4
)

func appendGrant(e *codec.Encoder, g rails.Grant) {
	e.U64(g.Size)
	if g.Flush {
		g.Access |= grantFlush
	}
	if g.Bounce {
		g.Access |= grantBounce
	}
	if l := g.Layout; l.Ports != 0 {
		g.Access, g.Addr, g.Key = g.Access|grantLayout, l.Ports, uint64(l.Shift)
	}
	if g.Layout.Firm {
		g.Access |= grantFirm
	}
	e.U8(uint8(g.Access))
	e.U64(g.Addr)
	e.U64(g.Key)
}

func parseGrant(d *codec.Decoder) rails.Grant {
	g := rails.Grant{Size: d.U64(), Access: device.Access(d.U8()), Addr: d.U64(), Key: d.U64()}
	if g.Access&grantLayout != 0 {
		g.Layout = rails.Layout{Ports: g.Addr, Shift: uint8(g.Key), Firm: g.Access&grantFirm != 0}
		g.Addr, g.Key, d.Bad = 0, 0, d.Bad || !g.Layout.Valid()
	}
	g.Access, g.Flush, g.Bounce = g.Access&^(grantFlush|grantBounce|grantLayout|grantFirm), g.Access&grantFlush != 0, g.Access&grantBounce != 0
	return g
}
