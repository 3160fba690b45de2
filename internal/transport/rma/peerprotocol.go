package rma

import (
	"net"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// A connection whose hello has flagPeer is a Unix socket over which two processes arrange copies between their GPUs. The initiator sends
// one request at a time. Messages are framed as in control.go. A message's first byte is the number of descriptors that follow it, and the
// second is the kind of a request or the peerStatus of an answer. For each kind, the table lists the fields of the request, and then those
// of the answer:
//
//	describe  a key, whether legacy IPC is allowed  a description; with the descriptor and the lifeline of a shared region
//	stage     a half, entries                       the target's outbox, into which it has copied them
//	export    one of the target's outboxes          its descriptor
//	pull      a half, an outbox, entries            nothing, once the target has copied from there; peerNeedsFile if it lacks the descriptor
//	fence     a lane                                nothing
//
// An outbox is cuMemCreate memory that only its owner writes. It is named by a number that means nothing to the other side. Its two
// halves are used in turn (peerstaged.go).
const (
	peerDescribe uint8 = iota + 1
	peerStage
	peerExport
	peerPull
	peerFence

	outboxBytes = 8 << 20 // the size of one half of an outbox
	// maxPeerSliceBytes limits a slice of the peer lane, and so how long Drain waits for a copy.
	maxPeerSliceBytes = 64 << 20
	// maxPeerParts limits the parts of such a slice. It exceeds maxEntries, so that a slice of small blocks has several rounds, which
	// overlap.
	maxPeerParts = 16 * maxEntries
)

// peerStatus is the outcome of a request. After peerRefused or peerFailed, the slice is repeated on an ordinary lane, which reports any
// error.
type peerStatus uint8

const (
	peerOK peerStatus = iota
	peerNeedsFile
	peerRefused // a key, a range or an access is not valid
	peerFailed  // a call of the driver has failed; the text of its error follows
)

// placement says how a peer reaches a region.
type placement uint8

const (
	inHostMemory placement = iota
	staged                 // it is copied through an outbox
	shared                 // it is cuMemCreate memory, which a peer imports
	legacy                 // a peer opens it with cuIpcOpenMemHandle
)

// description is the target's answer to peerDescribe: where a region is, and how the initiator can reach it.
type description struct {
	placement placement
	access    device.Access
	size      uint64
	uuid      [16]byte

	// For shared and legacy regions, the offset in their allocation, and the allocation's size.
	offset, total uint64
	id            uint64        // gpu.Export.ID, for a shared region
	handle        gpu.IPCHandle // for a legacy region
}

func (x *description) append(e *codec.Encoder) {
	e.U8(uint8(x.placement))
	e.U8(uint8(x.access))
	e.U64(x.size)
	e.ID(x.uuid)
	e.U64(x.offset)
	e.U64(x.total)
	e.U64(x.id)
	*e = append(*e, x.handle[:]...)
}

func parseDescription(d *codec.Decoder) (x description, err error) {
	x = description{placement: placement(d.U8()), access: device.Access(d.U8()), size: d.U64(), uuid: d.ID(), offset: d.U64(), total: d.U64()}
	x.id = d.U64()
	copy(x.handle[:], d.Take(len(x.handle)))
	if !d.Complete() || x.placement > legacy || x.placement >= shared && (x.total > 1<<48 || x.offset > x.total || x.size > x.total-x.offset) {
		return x, errControl
	}
	return x, nil
}

func appendPeerEntries(e *codec.Encoder, entries []entry) {
	for i := range entries {
		x := &entries[i]
		e.U64(x.key.ID)
		e.U64(x.key.Secret)
		e.U64(x.offset)
		e.U64(x.extent)
		e.U32(x.length)
	}
}

// parsePeerEntries parses the rest of a message and appends it to entries. It rejects entries whose total exceeds half an outbox.
func parsePeerEntries(d *codec.Decoder, entries []entry) (_ []entry, bytes uint64, err error) {
	for len(d.Rest) > 0 || len(entries) == 0 {
		e := entry{key: device.Key{ID: d.U64(), Secret: d.U64()}, offset: d.U64(), extent: d.U64(), length: d.U32()}
		bytes += uint64(e.length)
		if d.Bad || len(entries) == maxEntries || e.length == 0 || uint64(e.length) > e.extent || bytes > outboxBytes {
			return entries, 0, errControl
		}
		entries = append(entries, e)
	}
	return entries, bytes, nil
}

const noFile = -1

// peerControl is a control whose messages can carry descriptors.
type peerControl struct {
	control
	socket *net.UnixConn
}

func newPeerControl(c *net.UnixConn) peerControl { return peerControl{control{conn: c}, c} }

// start begins a message with its kind or status.
func (c *peerControl) start(first uint8) *codec.Encoder {
	e := c.begin()
	e.U8(0)
	e.U8(first)
	return e
}

// send sends the message that was started, and the descriptors up to the first that is noFile.
func (c *peerControl) send(fds ...int) error {
	if i := slices.Index(fds, noFile); i >= 0 {
		fds = fds[:i]
	}
	c.out[controlHeader] = uint8(len(fds))
	err := c.write()
	for i := 0; i < len(fds) && err == nil; i++ {
		err = sendFile(c.socket, fds[i])
	}
	return err
}

// peerMessage is a received message with its descriptors. Its bytes are valid until the next message is read. The receiver must call close.
type peerMessage struct {
	codec.Decoder
	first        uint8
	fd, lifeline int
}

var noMessage = peerMessage{fd: noFile, lifeline: noFile}

func (m *peerMessage) close() {
	closeFiles(m.fd, m.lifeline)
	m.fd, m.lifeline = noFile, noFile
}

func closeFiles(fds ...int) {
	for _, fd := range fds {
		if fd != noFile {
			_ = unix.Close(fd)
		}
	}
}

func (c *peerControl) receive() (m peerMessage, err error) {
	m = noMessage
	if m.Rest, err = c.read(); err != nil {
		return m, err
	}
	files := m.U8()
	m.first = m.U8()
	if m.Bad || files > 2 {
		return m, errControl
	}
	if files > 0 {
		m.fd, err = receiveFile(c.socket)
	}
	if files > 1 && err == nil {
		m.lifeline, err = receiveFile(c.socket)
	}
	if err != nil {
		m.close()
	}
	return m, err
}
