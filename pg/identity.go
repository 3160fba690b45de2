package pg

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"strings"
)

// identity is what the first founder writes for all: format (1), size (4), capacity (4), world id (16), key (16), its rank
// (4), length of the name (2), name, terms.
type identity struct {
	size, capacity int
	world          [16]byte
	key            [16]byte
	by             int
	name           string // Config.Name
	terms          terms
}

const (
	identityFormat = 6
	identityBytes  = 47 // without name and terms
)

func (id *identity) encode() []byte {
	le := binary.LittleEndian
	b := le.AppendUint32([]byte{identityFormat}, uint32(id.size))
	b = le.AppendUint32(b, uint32(id.capacity))
	b = append(append(b, id.world[:]...), id.key[:]...)
	b = le.AppendUint16(le.AppendUint32(b, uint32(id.by)), uint16(len(id.name)))
	return id.terms.encode(append(b, id.name...))
}

// decode reads an identity, and returns what follows it.
func (id *identity) decode(b []byte) (rest []byte, err error) {
	le := binary.LittleEndian
	ok := len(b) > identityBytes && b[0] == identityFormat
	if ok {
		n := identityBytes + int(le.Uint16(b[identityBytes-2:]))
		if ok = len(b) > n; ok {
			id.name = string(b[identityBytes:n])
			rest, ok = id.terms.decode(b[n:])
		}
	}
	if !ok {
		return nil, fmt.Errorf("%d bytes that are no serry world of format %d: run the same serry on all ranks", len(b), identityFormat)
	}
	id.size, id.capacity, id.by = int(le.Uint32(b[1:])), int(le.Uint32(b[5:])), int(le.Uint32(b[41:]))
	copy(id.world[:], b[9:])
	copy(id.key[:], b[25:])
	return rest, nil
}

// stored reads what the rendezvous has.
func (id *identity) stored(b []byte) error {
	rest, err := id.decode(b)
	if err == nil && len(rest) > 0 {
		err = fmt.Errorf("%d bytes too many: run the same serry on all ranks", len(rest))
	}
	if err != nil {
		return fmt.Errorf("the rendezvous holds %w", err)
	}
	return nil
}

const inviteHead = "serry1:"

// Invite is what a newcomer without a Store puts in Config.Peers: the address of this member, and the world's key.
func (w *World) Invite() string {
	return inviteHead + base64.RawURLEncoding.EncodeToString(append(w.identity.encode(), w.mesh.Addr()...))
}

func readInvite(p string) (id identity, addr []byte, err error) {
	text, ours := strings.CutPrefix(p, inviteHead)
	if !ours {
		return id, nil, fmt.Errorf("%q is no invitation (World.Invite): they start with %q", p, inviteHead)
	}
	b, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return id, nil, fmt.Errorf("the invitation %q is damaged: %w", p, err)
	}
	if addr, err = id.decode(b); err != nil {
		return id, nil, fmt.Errorf("the invitation %q is cut off, or has %w", p, err)
	}
	return id, addr, nil
}

// invited reads Config.Peers: the world to which they lead, and where its members are. A process may be in worlds of other
// names too.
func (w *World) invited() (id identity, addrs [][]byte, err error) {
	for _, p := range w.cfg.Peers {
		x, addr, err := readInvite(p)
		if err != nil {
			return id, nil, err
		}
		if x.name == w.cfg.Name {
			id, addrs = x, append(addrs, addr)
		}
	}
	if len(addrs) == 0 && len(w.cfg.Peers) > 0 && w.cfg.Store == nil {
		err = fmt.Errorf("none of the %d invitations is to a world with the name %q", len(w.cfg.Peers), w.cfg.Name)
	}
	return id, addrs, err
}
