// Package codec encodes and decodes the little-endian fields of addresses and handshake messages.
package codec

import "encoding/binary"

// Encoder appends fields to a message.
type Encoder []byte

// U8 appends a byte.
func (e *Encoder) U8(v uint8) { *e = append(*e, v) }

// U32 appends 4 bytes.
func (e *Encoder) U32(v uint32) { *e = binary.LittleEndian.AppendUint32(*e, v) }

// U64 appends 8 bytes.
func (e *Encoder) U64(v uint64) { *e = binary.LittleEndian.AppendUint64(*e, v) }

// Bool appends 0 or 1.
func (e *Encoder) Bool(v bool) {
	if v {
		e.U8(1)
	} else {
		e.U8(0)
	}
}

// ID appends 16 bytes.
func (e *Encoder) ID(v [16]byte) { *e = append(*e, v[:]...) }

// Bytes appends the length of v, and v.
func (e *Encoder) Bytes(v []byte) {
	e.U32(uint32(len(v)))
	*e = append(*e, v...)
}

// Text appends the length of v, and v.
func (e *Encoder) Text(v string) { e.Bytes([]byte(v)) }

// Decoder reads what an Encoder wrote. After the end of the input, it sets Bad and returns zero values.
type Decoder struct {
	Rest []byte
	Bad  bool
}

// Complete reports whether all fields were there, and nothing follows them.
func (d *Decoder) Complete() bool { return !d.Bad && len(d.Rest) == 0 }

// Take returns the next n bytes, without copying them.
func (d *Decoder) Take(n int) []byte {
	if d.Bad || n < 0 || n > len(d.Rest) {
		d.Bad = true
		return nil
	}
	v := d.Rest[:n]
	d.Rest = d.Rest[n:]
	return v
}

// U8 reads a byte.
func (d *Decoder) U8() uint8 {
	if v := d.Take(1); v != nil {
		return v[0]
	}
	return 0
}

// U32 reads 4 bytes.
func (d *Decoder) U32() uint32 {
	if v := d.Take(4); v != nil {
		return binary.LittleEndian.Uint32(v)
	}
	return 0
}

// U64 reads 8 bytes.
func (d *Decoder) U64() uint64 {
	if v := d.Take(8); v != nil {
		return binary.LittleEndian.Uint64(v)
	}
	return 0
}

// Bool reads a byte as a flag.
func (d *Decoder) Bool() bool { return d.U8() != 0 }

// ID reads 16 bytes.
func (d *Decoder) ID() (v [16]byte) {
	copy(v[:], d.Take(16))
	return v
}

// Bytes reads a length and that many bytes, without copying them.
func (d *Decoder) Bytes() []byte { return d.Take(int(d.U32())) }

// Text reads a length and that many bytes.
func (d *Decoder) Text() string { return string(d.Bytes()) }
