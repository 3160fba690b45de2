package rma

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/region"
)

// After the setup (setup.go), the initiator sends requests and the target answers each in order. Integers are little endian.
//
//	request  0 checksum of the rest and the entries (4)  4 kind  5 zero  6 entries (2)  8 the lane to fence, or the expiry (8)
//	entry    0 key (16)  16 offset (8)  24 extent (8)  32 address in the initiator, for a pull (8)  40 length (4)
//	reply    0 checksum of the rest (4)  4 status  5 zero  6 index of the refused entry (2)  8 if agreed, the target's time (8) and padding
//
// An expiry is the end of the lane's lease (4) and the request's deadline (4), or 0 for none (expiry.go). Release 0.4.0 ignores it.
//
// A payload follows each write request, and each statusOK reply to a read. It consists of the entries' bytes and their checksum (4).
const (
	requestBytes = 16
	entryBytes   = 44
	replyBytes   = 8
	trailerBytes = 4

	// paddedReplyBytes keeps a payload away from the start of the socket's pages. AMD's REP MOVSB, with which the
	// kernel copies, is several times slower if the destination is less than 32 bytes further into its page than
	// the source. With the trailer, such a reply takes one cache line.
	paddedReplyBytes = 60

	maxEntries    = cma.MaxRanges
	maxSliceBytes = 1 << 20

	// maxLongPullBytes limits a long pull: a pull of a single entry into a mappable region, which needs no staging buffer. It exceeds
	// maxSliceBytes because each reply wakes both processes, which takes a fifth of the time needed to copy maxSliceBytes.
	maxLongPullBytes = 8 << 20
)

var le = binary.LittleEndian

// kind is the type of a request.
type kind uint8

const (
	kindRead  kind = 1
	kindWrite kind = 2
	kindPull  kind = 3 // a write whose bytes the target reads from the initiator's memory
	kindFence kind = 4 // the target must accept no further writes from the named lane
)

// entry is one contiguous part of a slice.
type entry struct {
	key    device.Key
	offset uint64
	extent uint64 // the bytes from offset to the end of the original request, so that one out of range is refused whole
	source uint64
	length uint32
}

// request is the decoded header of a request.
type request struct {
	kind    kind
	entries int
	lane    uint64 // for a fence; other requests have their expiry here
}

// appendRequest appends an encoded request to b.
func appendRequest(b []byte, k kind, lane uint64, entries []entry) []byte {
	start := len(b)
	b = append(b, 0, 0, 0, 0, byte(k), 0)
	b = le.AppendUint16(b, uint16(len(entries)))
	b = le.AppendUint64(b, lane)
	for i := range entries {
		e := &entries[i]
		b = le.AppendUint64(b, e.key.ID)
		b = le.AppendUint64(b, e.key.Secret)
		b = le.AppendUint64(b, e.offset)
		b = le.AppendUint64(b, e.extent)
		b = le.AppendUint64(b, e.source)
		b = le.AppendUint32(b, e.length)
	}
	le.PutUint32(b[start:], wire.Checksum(0, b[start+4:]))
	return b
}

// requestSize returns the total size of a request from its header b, which has requestBytes bytes.
func requestSize(b []byte) (int, error) {
	n := int(le.Uint16(b[6:]))
	if n > maxEntries {
		return 0, fmt.Errorf("%w: a request with %d entries", errCorrupt, n)
	}
	return requestBytes + n*entryBytes, nil
}

var errCorrupt = errors.New("the stream is corrupt")

// parseRequest decodes a whole request, appending its entries to the given slice.
func parseRequest(b []byte, entries []entry) (request, []entry, error) {
	r := request{kind: kind(b[4]), entries: int(le.Uint16(b[6:])), lane: le.Uint64(b[8:])}
	switch {
	case le.Uint32(b) != wire.Checksum(0, b[4:]):
		return r, entries, fmt.Errorf("%w: a request fails its checksum", errCorrupt)
	case r.kind < kindRead || r.kind > kindFence || (r.kind == kindFence) != (r.entries == 0):
		return r, entries, fmt.Errorf("%w: a request of kind %d with %d entries", errCorrupt, r.kind, r.entries)
	}
	total := uint64(0)
	for b = b[requestBytes:]; len(b) > 0; b = b[entryBytes:] {
		e := entry{device.Key{ID: le.Uint64(b), Secret: le.Uint64(b[8:])}, le.Uint64(b[16:]), le.Uint64(b[24:]), le.Uint64(b[32:]), le.Uint32(b[40:])}
		limit := uint64(maxSliceBytes)
		if r.kind == kindPull && r.entries == 1 && region.Mappable(e.key) {
			limit = maxLongPullBytes
		}
		total += uint64(e.length)
		if e.length == 0 || uint64(e.length) > e.extent || total > limit {
			return r, entries, fmt.Errorf("%w: an entry of %d bytes", errCorrupt, e.length)
		}
		entries = append(entries, e)
	}
	return r, entries, nil
}

// status is the target's verdict on a request. statusErrors maps it to an error.
type status uint8

const (
	statusOK status = iota
	statusKey
	statusRange
	statusAccess
	statusChecksum
	statusFault
	statusGPU
	statuses
)

var (
	errChecksum = errors.New("the data failed its checksum repeatedly: it changes during the transfer, or the network corrupts it")
	errFault    = errors.New("the memory cannot be accessed from another process: it is unmapped, or is device memory that serry does not recognise")
)

var statusErrors = [statuses]error{nil, device.ErrKey, device.ErrRange, device.ErrAccess, errChecksum, errFault, gpu.ErrPeerCopy}

// statusOf is the inverse of statusErrors.
func statusOf(err error) status {
	for s, e := range statusErrors {
		if err == e {
			return status(s)
		}
	}
	return statusFault
}

func putReply(b []byte, s status, index int) []byte {
	b[4], b[5] = byte(s), 0
	le.PutUint16(b[6:], uint16(index))
	le.PutUint32(b, wire.Checksum(0, b[4:]))
	return b
}

func parseReply(b []byte) (s status, index int, err error) {
	if le.Uint32(b) != wire.Checksum(0, b[4:]) || status(b[4]) >= statuses {
		return 0, 0, fmt.Errorf("%w: a malformed reply", errCorrupt)
	}
	return status(b[4]), int(le.Uint16(b[6:])), nil
}

// putTime puts the target's time into a reply, if that has room. It is called before putReply.
func putTime(reply []byte, t time.Duration) {
	if len(reply) == paddedReplyBytes {
		le.PutUint64(reply[replyBytes:], uint64(t))
	}
}

// timeOf returns the target's time in a reply, or 0 if it has none.
func timeOf(reply []byte) time.Duration {
	if len(reply) != paddedReplyBytes {
		return 0
	}
	return time.Duration(le.Uint64(reply[replyBytes:]))
}
