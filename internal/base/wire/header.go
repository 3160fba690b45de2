// Package wire defines the header of the frames on every link, and its checksums and digests.
package wire

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
)

// Header precedes every frame between processes. A slot in shared memory has the same facts in its own layout (see collectives).
// The encoding is little endian, and has 128 bytes:
//
//	 0  magic 'S' 'Y'          2  version major  3  minor
//	 4  crc32c over bytes 8.. of the header and the payload (0: not checked)
//	 8  length of the payload (19 bits) and a check of it (13)  12 kind  13 operation  14 phase  15 flags
//	16  world id (16 bytes)
//	32  group id               40 group version
//	48  sequence               56 completed-through
//	64  slot (2)  66 to slot (2)  68 incarnation (4)
//	72  digest of the set      80 digest of the call
//	88  offset of this payload in the whole  96 length of the whole
//	104 tag (4)  108 to incarnation (4)
//	112 link sequence          120 link acknowledgement (both set by the link)
//
// The length has its own check bits. The checksum is verified only when the payload has arrived, and with a corrupt length it
// might never arrive.
//
// The meaning of a field depends on the kind. In data, hold, need, forward and done frames, the sequence and phase are the
// operation's, the version is the group's, and completed-through is the sender's. In need and forward frames, the tag is the
// contributor's rank in the group, not its slot.
//
// P2P frames (package pg) are outside the group's sequence. Their counts are the total bytes that one process has sent to another
// in a group, plus 256 for each message. The flags select one of these forms:
//
//	0  a part of a message. The tag is the caller's, the version is the group's at the time of sending, and the offset and
//	   whole length are the message's. The sequence is the count sent, including this message.
//	1  credit. Completed-through is the count that the receiver no longer buffers.
//	2  ask: the sender waits for credit. Completed-through is the credit that it knows of.
//	3  cancel: the rest of the last message will not come. The sequence is the count sent.
//	4  wants: the answer to an ask. The sequence is the count sent, as the receiver knows it. The payload has the tags of the
//	   waiting receives, 4 bytes each. A message with one of these tags needs no credit.
//	5  last. With sequence 1, a sender that leaves asks whether everything has arrived, and completed-through is the count
//	   sent. With sequence 0, the receiver answers with the count that has arrived.
//
// In a name frame (package pg), the group and the sequence identify a register. The payload is a proposal for it (flags 0), or
// its value (flags 1).
//
// A step frame is like a data frame, with these differences. The phase is the algorithm (a plan.ID, or 0 for the completion hop),
// and the tag is the step's. The offset is where the wave begins in each block, and the whole length ends with the step's last
// wave. The digest also covers the tag and the offset.
//
// collectives/extent.go defines the flags of data and step frames. Flags are 0 in all other kinds.
type Header struct {
	Length     uint32
	Kind       Kind
	Op, Phase  uint8
	Flags      uint8
	World      [16]byte
	Group      uint64
	Version    uint64
	Seq        uint64
	Completed  uint64
	Slot, To   uint16
	Inc        uint32
	SetDigest  uint64
	CallDigest uint64
	Offset     uint64
	Total      uint64
	Tag        uint32
	ToInc      uint32
	LinkSeq    uint64
	LinkAck    uint64
}

// Kind is a frame's type, and decides which layer handles it.
type Kind uint8

// The kinds of frames. The link itself handles those below KindControl.
const (
	KindHello     Kind = 1  // the handshake of a link
	KindAck       Kind = 2  // nothing but the link acknowledgement
	KindHeartbeat Kind = 3  // liveness, with a counter in Seq
	KindGrant     Kind = 4  // a request for the address and remote key of registered memory, or its answer
	KindControl   Kind = 16 // payload: a message of package fault
	KindAgent     Kind = 17 // reserved: it is never sent, and dropped if it arrives
	KindData      Kind = 32 // a contribution to an operation
	KindHold      Kind = 33 // the sender, and the ranks in the payload, have all contributions to operation Seq
	KindNeed      Kind = 34 // asks for the contribution of rank Tag of the group to Seq
	KindForward   Kind = 35 // answers KindNeed with the contribution of rank Tag
	KindDone      Kind = 36 // carries the field Completed; package collectives has its flags
	KindP2P       Kind = 37 // a part of a message, or its flow control: see Header
	KindName      Kind = 38 // a proposed id for a group that only its own members create
	KindStep      Kind = 39 // a message of a schedule (collectives/plan)
	KindQuit      Kind = 40 // the sender has stopped using the group
	KindReport    Kind = 41 // how the sender spends its time, for the diagnosis of slowdowns
	KindSummary   Kind = 42 // the contribution for those ranks of the receiver's host that get no rows
	KindLoading   Kind = 43 // the sender is loading weights, and makes progress
	KindBell      Kind = 44 // the sender has work for ranks that may be idle
)

// Size of an encoded Header in bytes.
const Size = 128

// The protocol's version. Peers must have the same major and minor number.
const (
	Major = 1
	Minor = 5
)

// MaxPayload bounds the payload of one frame.
const MaxPayload = 256 << 10

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Put encodes h into b, which must have at least Size bytes. If sum is set, it includes the checksum of the header and the payload.
func (h *Header) Put(b []byte, payload []byte, sum bool) {
	_ = b[Size-1]
	le := binary.LittleEndian
	b[0], b[1], b[2], b[3] = 'S', 'Y', Major, Minor
	le.PutUint32(b[8:], h.Length|checkOf(h.Length)<<lengthBits)
	b[12], b[13], b[14], b[15] = byte(h.Kind), h.Op, h.Phase, h.Flags
	copy(b[16:32], h.World[:])
	le.PutUint64(b[32:], h.Group)
	le.PutUint64(b[40:], h.Version)
	le.PutUint64(b[48:], h.Seq)
	le.PutUint64(b[56:], h.Completed)
	le.PutUint16(b[64:], h.Slot)
	le.PutUint16(b[66:], h.To)
	le.PutUint32(b[68:], h.Inc)
	le.PutUint64(b[72:], h.SetDigest)
	le.PutUint64(b[80:], h.CallDigest)
	le.PutUint64(b[88:], h.Offset)
	le.PutUint64(b[96:], h.Total)
	le.PutUint32(b[104:], h.Tag)
	le.PutUint32(b[108:], h.ToInc)
	le.PutUint64(b[112:], h.LinkSeq)
	le.PutUint64(b[120:], h.LinkAck)
	le.PutUint32(b[4:], 0)
	if sum {
		Seal(b, payload)
	}
}

// Seal writes the checksum into the encoded header b. The payload is the concatenation of the pieces.
func Seal(b []byte, pieces ...[]byte) {
	c := update(0, b[8:Size])
	for _, piece := range pieces {
		c = update(c, piece)
	}
	binary.LittleEndian.PutUint32(b[4:], max(c, 1))
}

const lengthBits = 19

func checkOf(length uint32) uint32 { return length * 0x9e3779b1 >> lengthBits }

// LengthOf returns the payload's length from an encoded header that is known to be valid.
func LengthOf(b []byte) int { return int(binary.LittleEndian.Uint32(b[8:]) & (1<<lengthBits - 1)) }

// Parse decodes the header at the start of b. It makes all checks that do not need the payload.
func (h *Header) Parse(b []byte) error {
	if len(b) < Size {
		return fmt.Errorf("header of %d bytes, want %d", len(b), Size)
	}
	if b[0] != 'S' || b[1] != 'Y' {
		return fmt.Errorf("not a serry peer: starts with % x", b[:4])
	}
	if b[2] != Major || b[3] != Minor {
		return fmt.Errorf("peer speaks version %d.%d, this is %d.%d: run the same serry on all ranks", b[2], b[3], Major, Minor)
	}
	le := binary.LittleEndian
	x := le.Uint32(b[8:])
	h.Length = x & (1<<lengthBits - 1)
	if x>>lengthBits != checkOf(h.Length) {
		return fmt.Errorf("the length of a frame is damaged (%08x)", x)
	}
	if h.Length > MaxPayload {
		return fmt.Errorf("frame of %d bytes, at most %d are allowed", h.Length, MaxPayload)
	}
	h.Kind, h.Op, h.Phase, h.Flags = Kind(b[12]), b[13], b[14], b[15]
	copy(h.World[:], b[16:32])
	h.Group, h.Version = le.Uint64(b[32:]), le.Uint64(b[40:])
	h.Seq, h.Completed = le.Uint64(b[48:]), le.Uint64(b[56:])
	h.Slot, h.To, h.Inc = le.Uint16(b[64:]), le.Uint16(b[66:]), le.Uint32(b[68:])
	h.SetDigest, h.CallDigest = le.Uint64(b[72:]), le.Uint64(b[80:])
	h.Offset, h.Total = le.Uint64(b[88:]), le.Uint64(b[96:])
	h.Tag, h.ToInc = le.Uint32(b[104:]), le.Uint32(b[108:])
	h.LinkSeq, h.LinkAck = le.Uint64(b[112:]), le.Uint64(b[120:])
	if h.Kind >= KindData && (h.Offset > h.Total || uint64(h.Length) > h.Total-h.Offset) {
		return fmt.Errorf("fragment %d+%d of slot %d lies outside of its %d bytes", h.Offset, h.Length, h.Slot, h.Total)
	}
	return nil
}

// Check verifies the checksum of an encoded header and its payload; a frame sent without one passes.
func Check(b, payload []byte) error {
	want := binary.LittleEndian.Uint32(b[4:])
	if want == 0 {
		return nil
	}
	c := update(update(0, b[8:Size]), payload)
	if c == 0 {
		c = 1
	}
	if c != want {
		return fmt.Errorf("checksum %08x, header says %08x", c, want)
	}
	return nil
}

// Hash continues an FNV-1a digest h (0 to start) with x.
func Hash(h, x uint64) uint64 {
	if h == 0 {
		h = 14695981039346656037
	}
	for range 8 {
		h = (h ^ x&255) * 1099511628211
		x >>= 8
	}
	return h
}
