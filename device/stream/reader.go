package stream

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/wire"
)

// What is read before its header is known has to be copied if it turns out to be of a large payload, so it is not much.
const (
	readAhead   = maxInline + 4*wire.Size
	behindLarge = 4 * wire.Size // read with the end of a large payload
	bufSize     = 2 * readAhead // unless asked for otherwise: a whole small frame always fits behind the rest of another
)

// reader cuts a stream of bytes into frames.
type reader struct {
	buf  []byte
	r, w int  // unread bytes are buf[r:w]
	sum  bool // a frame without a checksum is refused
	size int  // of buf

	large *device.Buffer // for the payload of the header at r, if that is large
	have  int            // bytes of it
	vec   [2][]byte
}

func (d *reader) reset() { d.r, d.w, d.large = 0, 0, nil }

// room returns where the next bytes belong; never empty after next has said that a frame is incomplete.
func (d *reader) room() [][]byte {
	if d.buf == nil {
		d.buf = make([]byte, d.size)
	}
	if d.r == d.w || len(d.buf)-d.w < d.size/2 {
		d.r, d.w = 0, copy(d.buf, d.buf[d.r:d.w])
	}
	b := d.buf[d.w:]
	if d.large != nil {
		return append(d.vec[:0], d.large.Bytes[d.have:], b[:min(len(b), behindLarge)])
	}
	return append(d.vec[:0], b[:min(len(b), readAhead)])
}

// fed says that n bytes were put into room.
func (d *reader) fed(n int) {
	if d.large != nil {
		k := min(n, len(d.large.Bytes)-d.have)
		d.have += k
		n -= k
	}
	d.w += n
}

var errNoSum = errors.New("frame without a checksum on a link that has checksums")

// next fills f with the next frame, if all of it is there. A small payload is valid until room, a large one lies in
// f.Buffer, which is the caller's. An error is final for this stream.
func (d *reader) next(f *device.Frame) (bool, error) {
	b := d.buf[d.r:d.w]
	if len(b) < wire.Size {
		return false, nil
	}
	if err := f.Header.Parse(b); err != nil {
		return false, err
	}
	end := wire.Size + int(f.Length)
	switch {
	case f.Length > maxInline:
		if end = wire.Size; d.large == nil {
			d.large = device.NewBuffer(int(f.Length))
			d.have = copy(d.large.Bytes, b[end:])
			d.w = d.r + end + copy(b[end:], b[end+d.have:])
		}
		if d.have < len(d.large.Bytes) {
			return false, nil
		}
		f.Payload, f.Buffer, d.large = d.large.Bytes, d.large, nil
	case len(b) < end:
		return false, nil
	default:
		f.Payload, f.Buffer = b[wire.Size:end:end], nil
	}
	if d.sum {
		if b[4]|b[5]|b[6]|b[7] == 0 {
			return false, errNoSum
		}
		if err := wire.Check(b, f.Payload); err != nil {
			return false, fmt.Errorf("%w (kind %d, %d bytes)", err, f.Kind, f.Length)
		}
	}
	d.r += end
	return true, nil
}
