package stream

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// What is read before its header is known has to be copied if it turns out to be of a large payload, so it is not much.
const (
	readAhead   = maxInline + 4*wire.Size
	behindLarge = 4 * wire.Size // read with the end of a large payload
	bufSize     = 2 * readAhead // unless asked for otherwise: a whole small frame always fits behind the rest of another
)

// reader cuts a stream of bytes into frames.
type reader struct {
	buf    []byte
	r, w   int  // unread bytes are buf[r:w]
	sum    bool // a frame without a checksum is refused
	size   int  // of buf
	inline int  // Options.Inline

	// If the header at r is of a large payload, that goes into one of these.
	large   *device.Buffer
	landing *device.Landing
	have    int // bytes of it

	offer *device.Landing // the receiver's last
	vec   [2][]byte
}

func (d *reader) reset() { d.r, d.w, d.large, d.landing, d.offer = 0, 0, nil, nil, nil }

// hold is the memory of the large payload, until release; nil: none has begun.
func (d *reader) hold() []byte {
	switch {
	case d.landing != nil:
		return d.landing.Hold()
	case d.large != nil:
		return d.large.Bytes
	}
	return nil
}

func (d *reader) release() {
	if d.landing != nil {
		d.landing.Release()
	}
}

// fill reads once, after next has said that a frame is incomplete. more: there may be more to read.
func (d *reader) fill(recv func([][]byte) (int, error)) (n int, more bool, err error) {
	if d.buf == nil {
		d.buf = make([]byte, d.size)
	}
	if d.r == d.w || len(d.buf)-d.w < d.size/2 {
		d.r, d.w = 0, copy(d.buf, d.buf[d.r:d.w])
	}
	v, ahead, missing := d.vec[:0], readAhead, 0
	defer d.release()
	if b := d.hold(); b != nil {
		v, ahead, missing = append(v, b[d.have:]), behindLarge, len(b)-d.have
	}
	v = append(v, d.buf[d.w:min(d.w+ahead, len(d.buf))])
	room := length(v)
	n, err = recv(v)
	clear(v)
	if err != nil {
		return 0, false, err
	}
	d.have += min(n, missing)
	d.w += max(n-missing, 0)
	return n, n == room, nil
}

var errNoSum = errors.New("frame without a checksum on a link that has checksums")

// next fills f with the next frame, if all of it is there. A small payload is valid until fill, a large one until done. An
// error is final for this stream.
func (d *reader) next(f *device.Frame) (bool, error) {
	b := d.buf[d.r:d.w]
	if len(b) < wire.Size {
		return false, nil
	}
	if err := f.Header.Parse(b); err != nil {
		return false, err
	}
	if int(f.Length) > d.inline {
		return d.nextLarge(f, b)
	}
	end := wire.Size + int(f.Length)
	if len(b) < end {
		return false, nil
	}
	f.Payload, f.Buffer, f.Landing = b[wire.Size:end:end], nil, nil
	d.r += end
	return true, d.check(f, b, f.Payload)
}

func (d *reader) nextLarge(f *device.Frame, b []byte) (bool, error) {
	if d.large == nil && d.landing == nil {
		if d.offer != nil && d.offer.Claim(&f.Header) {
			d.landing, d.offer = d.offer, nil
		} else {
			d.large = device.NewBuffer(int(f.Length))
		}
		rest := b[wire.Size:]
		d.have = copy(d.hold(), rest)
		d.release()
		copy(rest, rest[d.have:])
		d.w -= d.have
	}
	if d.have < int(f.Length) {
		return false, nil
	}
	err := d.check(f, b, d.hold())
	d.release()
	if f.Payload, f.Buffer, f.Landing = nil, d.large, d.landing; d.large != nil {
		f.Payload = d.large.Bytes
	}
	d.r, d.large, d.landing = d.r+wire.Size, nil, nil
	return true, err
}

func (d *reader) check(f *device.Frame, head, payload []byte) error {
	if !d.sum {
		return nil
	}
	if head[4]|head[5]|head[6]|head[7] == 0 {
		return errNoSum
	}
	if err := wire.Check(head, payload); err != nil {
		return fmt.Errorf("%w (kind %d, %d bytes)", err, f.Kind, f.Length)
	}
	return nil
}

// done follows the delivery of f.
func (d *reader) done(f *device.Frame) {
	if f.Buffer != nil {
		f.Buffer.Free()
	}
	if f.Landing != nil {
		d.offer = f.Landing
	}
	f.Payload, f.Buffer, f.Landing = nil, nil, nil
}
