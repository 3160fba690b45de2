package stream

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// Read-ahead is kept small, because bytes that are read before their header is parsed must be copied if they belong to a large payload.
const (
	readAhead   = maxInline + 4*wire.Size
	behindLarge = 4 * wire.Size // the read-ahead after the end of a large payload
	bufSize     = 2 * readAhead // the default; a whole small frame always fits after the remainder of another
)

// reader splits a byte stream into frames.
type reader struct {
	buf    []byte
	r, w   int  // unread bytes are buf[r:w]
	sum    bool // reject frames without a checksum
	size   int  // the size of buf, which may be allocated later
	inline int  // Options.Inline

	// If the header at r announces a large payload, that payload is received into either large or landing.
	large   *device.Buffer
	landing *device.Landing
	have    int // the bytes of the large payload that have arrived

	offer *device.Landing // the Landing that the receiver last set in a delivered frame
	vec   [2][]byte
}

func (d *reader) reset() { d.r, d.w, d.large, d.landing, d.offer = 0, 0, nil, nil, nil }

// hold returns the destination of the large payload that is being received, or nil if there is none. It is valid until release.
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

// fill calls recv once. It is called after next has found an incomplete frame. more reports whether there may be more to read.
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

// next stores the next frame in f, and returns false if that frame is incomplete. A small payload is valid until fill, and a large one
// until done. After an error the stream cannot be used.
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
	f.Payload, f.Buffer, f.Landing = nil, d.large, d.landing
	if d.large != nil {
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

// done is called after f was delivered. It frees the payload unless the receiver has kept it, and remembers the receiver's Landing.
func (d *reader) done(f *device.Frame) {
	if f.Buffer != nil {
		f.Buffer.Free()
	}
	if f.Landing != nil {
		d.offer = f.Landing
	}
	f.Payload, f.Buffer, f.Landing = nil, nil, nil
}
