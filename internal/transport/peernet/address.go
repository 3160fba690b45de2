package peernet

import (
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/serry-project/serry/internal/base/codec"
)

// Address identifies a process and says where it listens.
type Address struct {
	Nonce    [16]byte // random; names the endpoint for its lifetime
	Host     uint64   // equal for processes that reach each other's Unix sockets
	Network  uint64   // equal for processes that share a loopback interface
	User     uint32
	Hostname string
	Unix     string   // "@" and an abstract name, or a path; empty if there is no Unix socket
	TCP      []string // "host:port" of each listener, the main one first

	// The remaining fields describe a channel, and are zero in Endpoint.Address.
	Session [16]byte // random; it changes if the channel is closed and opened again
	Name    string
	OnlyTCP bool
}

const (
	addressMagic   = "serryEP"
	addressVersion = 1
	maxAddress     = 8 << 10
	maxName        = 2 << 10
)

// String names the process in errors and logs.
func (a Address) String() string {
	switch {
	case len(a.TCP) == 0:
		return a.Name
	case a.Name == "" || a.Name == a.TCP[0]:
		return a.TCP[0]
	}
	return fmt.Sprintf("%s (%s)", a.Name, a.TCP[0])
}

// Encode returns the form that ParseAddress reads.
func (a Address) Encode() []byte {
	e := codec.Encoder(addressMagic)
	e.U8(addressVersion)
	e.ID(a.Nonce)
	e.U64(a.Host)
	e.U64(a.Network)
	e.U32(a.User)
	e.Text(a.Hostname)
	e.Text(a.Unix)
	e.U8(uint8(len(a.TCP)))
	for _, t := range a.TCP {
		e.Text(t)
	}
	e.ID(a.Session)
	e.Text(a.Name)
	e.Bool(a.OnlyTCP)
	return e
}

// ParseAddress decodes the result of Address.Encode.
func ParseAddress(b []byte) (Address, error) {
	d := codec.Decoder{Rest: b}
	if string(d.Take(len(addressMagic))) != addressMagic || len(b) > maxAddress {
		return Address{}, fmt.Errorf("%d bytes that start with %q are not a serry address", len(b), b[:min(len(b), 8)])
	}
	if v := d.U8(); v != addressVersion && !d.Bad {
		return Address{}, fmt.Errorf("the address has format %d, this process uses %d: use the same serry version in both", v, addressVersion)
	}
	a := Address{Nonce: d.ID(), Host: d.U64(), Network: d.U64(), User: d.U32(), Hostname: d.Text(), Unix: d.Text()}
	for n := d.U8(); n > 0 && !d.Bad; n-- {
		a.TCP = append(a.TCP, d.Text())
	}
	a.Session, a.Name, a.OnlyTCP = d.ID(), d.Text(), d.Bool()
	if !d.Complete() || len(a.TCP) > maxListen {
		return Address{}, errors.New("the address is truncated or damaged")
	}
	return a, nil
}

// hostHash derives a nonzero Address.Host or Address.Network from values that the processes in question share.
func hostHash(boot, what string, x ...uint64) uint64 {
	var e codec.Encoder
	e.Text(boot)
	e.Text(what)
	for _, v := range x {
		e.U64(v)
	}
	s := sha256.Sum256(e)
	return binary.LittleEndian.Uint64(s[:]) | 1
}

func same(a, b [16]byte) bool { return subtle.ConstantTimeCompare(a[:], b[:]) == 1 }
