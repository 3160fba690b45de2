package tcpproto

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/serry-project/serry/device"
)

// A connection to the data port carries one request after another. All integers are little endian.
//
//	request  u64 size | u64 address | u8 opcode | 7 bytes of padding, followed by the data of a write
//	status   u32 code | "VTCM"; only in version 2, after the data of a write and before the data of a read
const (
	headerBytes = 24
	statusBytes = 8

	opWrite    = 0x01
	opVersion2 = 0x80

	statusOK       = 0x4D435456 << 32
	statusRejected = statusOK | 1
)

// ErrRejected means that no registered buffer of the target contains the requested range.
var ErrRejected = errors.New("the range is not inside one registered buffer")

// header is the decoded form of a request's header on the data port.
type header struct {
	size, addr uint64
	op         device.Op
	version2   bool
}

func (h header) append(b []byte) []byte {
	var opcode uint64
	if h.op == device.Write {
		opcode |= opWrite
	}
	if h.version2 {
		opcode |= opVersion2
	}
	le := binary.LittleEndian
	return le.AppendUint64(le.AppendUint64(le.AppendUint64(b, h.size), h.addr), opcode)
}

func decodeHeader(b *[headerBytes]byte) (header, error) {
	h := header{size: binary.LittleEndian.Uint64(b[:]), addr: binary.LittleEndian.Uint64(b[8:]), op: device.Read, version2: b[16]&opVersion2 != 0}
	if b[16]&^(opWrite|opVersion2) != 0 {
		return header{}, fmt.Errorf("%w: unknown opcode %#x", ErrProtocol, b[16])
	}
	if b[16]&opWrite != 0 {
		h.op = device.Write
	}
	return h, nil
}

func decodeStatus(b *[statusBytes]byte) error {
	switch status := binary.LittleEndian.Uint64(b[:]); {
	case status == statusOK:
		return nil
	case status>>32 == statusOK>>32:
		return ErrRejected
	}
	return fmt.Errorf("%w: want a status, got %q", ErrProtocol, b[:])
}
