package collectives

import "github.com/serry-project/serry/device"

// extent is a range of a region that its owner has registered. A frame carries a list of extents in place of a large payload, and
// the receiver reads the bytes itself.
//
//	0 key (16)   16 offset   24 length
type extent struct {
	key            device.Key
	offset, length uint64
}

const extentBytes = 32

// The flags of data and step frames.
const (
	flagExtents  = 1 << iota // the payload is a list of extents, from which the receiver reads the data
	flagAttached             // in a data frame: the call is followed by the extent of a block that the part refers to
	flagRelease              // in a step frame: the sender waits for a confirmation with flagReleased
	flagReleased             // in a step frame: the receiver has consumed a message; in a data frame: a credit (outstream.go)
	flagStream               // in a data frame: a stream follows, and its description comes after the call
	flagPiece                // in a data frame: the payload is a piece of a stream
	flagListed               // in a data frame: the stream has those ranges of the attached block that the receiver will read
)

func (e extent) append(b []byte) []byte {
	b = le.AppendUint64(le.AppendUint64(b, e.key.ID), e.key.Secret)
	return le.AppendUint64(le.AppendUint64(b, e.offset), e.length)
}

func parseExtent(b []byte) extent {
	return extent{device.Key{ID: le.Uint64(b), Secret: le.Uint64(b[8:])}, le.Uint64(b[16:]), le.Uint64(b[24:])}
}

// extents is a cursor over the bytes that an encoded list of extents describes.
type extents struct {
	list []byte
	used uint64 // the bytes of the first extent that have been consumed
}

// length returns the number of bytes that the list describes, or -1 if it is malformed.
func (x extents) length() (n int) {
	if len(x.list)%extentBytes != 0 {
		return -1
	}
	for b := x.list; len(b) > 0; b = b[extentBytes:] {
		e := parseExtent(b)
		n += int(min(e.length, maxPart+1))
		if n > maxPart {
			return -1
		}
	}
	return n
}

// into appends the requests that read the next len(dst) bytes into dst. The list must describe at least that many more bytes.
func (x *extents) into(requests []device.Request, dst []byte) []device.Request {
	for len(dst) > 0 {
		e := parseExtent(x.list)
		n := min(e.length-x.used, uint64(len(dst)))
		if n > 0 {
			requests = append(requests, device.Request{Op: device.Read, Key: e.key, Offset: e.offset + x.used, Local: dst[:n]})
		}
		dst, x.used = dst[n:], x.used+n
		if x.used == e.length {
			x.list, x.used = x.list[extentBytes:], 0
		}
	}
	return requests
}
