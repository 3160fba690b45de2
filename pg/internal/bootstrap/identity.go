package bootstrap

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"strings"

	"github.com/serry-project/serry/internal/base/keyfile"
)

// Identity describes a world. The first founder stores it at the rendezvous, for all ranks. Its encoding, with sizes in bytes, is: format
// (1), size (4), capacity (4), world id (16), seed (16), the proposer's rank (4), length of the name (2), name, terms.
type Identity struct {
	Size, Capacity int
	World          [16]byte
	By             int // the rank that proposed the world
	Terms          Terms

	seed [16]byte // random; anyone who can read the store or an invitation knows it
	name string   // Config.Name

	secret keyfile.Secret // that of this process; it is not encoded
}

const (
	identityFormat = 11 // also raised with the membership protocol, so that ranks of other releases are refused
	identityBytes  = 47 // the size of an encoded Identity without its name and terms
)

func (id *Identity) encode() []byte {
	le := binary.LittleEndian
	b := le.AppendUint32([]byte{identityFormat}, uint32(id.Size))
	b = le.AppendUint32(b, uint32(id.Capacity))
	b = append(append(b, id.World[:]...), id.seed[:]...)
	b = le.AppendUint16(le.AppendUint32(b, uint32(id.By)), uint16(len(id.name)))
	return id.Terms.encode(append(b, id.name...))
}

// decode reads an Identity, and returns what follows it.
func (id *Identity) decode(b []byte) (rest []byte, err error) {
	le := binary.LittleEndian
	ok := len(b) > identityBytes && b[0] == identityFormat
	if ok {
		n := identityBytes + int(le.Uint16(b[identityBytes-2:]))
		ok = len(b) > n
		if ok {
			id.name = string(b[identityBytes:n])
			rest, ok = id.Terms.decode(b[n:])
		}
	}
	if !ok {
		return nil, fmt.Errorf("%d bytes that do not describe a world in format %d: use the same serry version on all ranks", len(b), identityFormat)
	}
	id.Size, id.Capacity, id.By = int(le.Uint32(b[1:])), int(le.Uint32(b[5:])), int(le.Uint32(b[41:]))
	copy(id.World[:], b[9:])
	copy(id.seed[:], b[25:])
	id.secret, err = keyfile.OpenSecret("", nil)
	return rest, err
}

// Keys returns the present keys of the world's links: a process proves the first, and accepts all. Each is an HMAC
// under a secret, so a client of the store cannot compute it. Without a secret, the key is the seed.
func (id *Identity) Keys() (keys [][]byte) {
	if !id.secret.IsSet() {
		return [][]byte{id.seed[:]}
	}
	for _, secret := range id.secret.Get() {
		h := hmac.New(sha256.New, []byte(secret))
		fmt.Fprintf(h, "serry link key %x %x %d %d %q %q", id.World, id.seed, id.Size, id.Capacity, id.name, id.Terms.Witness)
		keys = append(keys, h.Sum(nil)[:len(id.seed)])
	}
	return keys
}

// Key returns the first of Keys.
func (id *Identity) Key() [16]byte { return [16]byte(id.Keys()[0]) }

// WatchKey calls changed when Key may have changed, until stop has returned. changed must not block.
func (id *Identity) WatchKey(changed func()) (stop func()) { return id.secret.Watch(changed) }

// decodeStored decodes an identity that was read from the rendezvous. The world of another release is never replaced:
// this process cannot ask its members whether they are still running.
func (id *Identity) decodeStored(b []byte) error {
	if len(b) > 0 && b[0] != identityFormat {
		return otherReleaseError(b[0])
	}
	rest, err := id.decode(b)
	if err == nil && len(rest) > 0 {
		err = fmt.Errorf("%d unexpected bytes after the world's description: use the same serry version on all ranks", len(rest))
	}
	if err != nil {
		return fmt.Errorf("the rendezvous holds %w", err)
	}
	return nil
}

// otherReleaseError says what to do about a stored identity in another format. The format is the first byte in
// every release.
func otherReleaseError(format byte) error {
	which := "an older"
	if format > identityFormat {
		which = "a newer"
	}
	return fmt.Errorf("the rendezvous holds a world of %s serry release (format %d; this rank has %d). "+
		"To join that world, use its release. To change the release, stop all its ranks, and then start all ranks "+
		"with %s and without SERRY_REJOIN", which, format, identityFormat, newRunID)
}

const inviteHead = "serry1:"

// Invite returns an invitation to the member at addr.
func (id *Identity) Invite(addr []byte) string {
	return inviteHead + base64.RawURLEncoding.EncodeToString(append(id.encode(), addr...))
}

// ParseInvite reads the result of Invite.
func ParseInvite(p string) (id Identity, addr []byte, err error) {
	text, ours := strings.CutPrefix(p, inviteHead)
	if !ours {
		return id, nil, fmt.Errorf("not an invitation (World.Invite): it must start with %q", inviteHead)
	}
	b, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return id, nil, fmt.Errorf("the invitation is damaged: %w", err)
	}
	if addr, err = id.decode(b); err != nil {
		return id, nil, fmt.Errorf("the invitation is cut off, or has %w", err)
	}
	return id, addr, nil
}

// invited parses Config.Peers, and returns the invited world and the addresses of its members. It skips invitations to worlds with other
// names, since a process may be a member of several worlds.
func (f *Finder) invited() (id Identity, addrs [][]byte, err error) {
	for _, p := range f.cfg.Peers {
		x, addr, err := ParseInvite(p)
		if err != nil {
			return id, nil, err
		}
		if x.name == f.cfg.Name {
			id, addrs = x, append(addrs, addr)
		}
	}
	if len(addrs) == 0 && len(f.cfg.Peers) > 0 && f.cfg.Store == nil {
		err = fmt.Errorf("none of the %d invitations is for a world named %q", len(f.cfg.Peers), f.cfg.Name)
	}
	return id, addrs, err
}
