// Package protocol defines the messages between the clients, owners and master of the store.
//
// A client makes calls, one at a time on each connection. A request is a Header and the arguments of its Method. The kind of a
// response is a Status: after OK the results follow, otherwise an error text. An owner has further connections, on which the master
// sends commands and the owner sends reports (see Message), each in order.
package protocol

import (
	"crypto/rand"
	"crypto/tls"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Version must be the same on both sides of a connection. It is frozen, so that a pool can be upgraded one process at a time: no message
// may change its layout or meaning. An addition gets a new Minor, and is sent only to a peer that has announced it.
const Version = 4

// Minor numbers the backward-compatible additions to Version. A peer announces the latest one that it knows. No announcement means 0.
type Minor uint8

// The additions.
const (
	// MinorDrains adds Prefetch, Settled and drains of disks, and lets an owner save its memory to its disks without a master.
	MinorDrains Minor = 1
	// MinorDisks adds Located and Faulty. An owner that knows it also fetches small pieces in batches.
	MinorDisks Minor = 2
	// MinorPins adds Query.PinsOnly.
	MinorPins Minor = 3
	// MinorPrompts adds NamePrompt.
	MinorPrompts Minor = 4
	// MinorLease adds a master's etcd lease to its handshake.
	MinorLease Minor = 5

	latestMinor = MinorLease
)

// MinorOf returns the Minor that the peer of a stream has announced.
func MinorOf(s *peernet.Stream) Minor {
	if len(s.Info) < 2 {
		return 0
	}
	return Minor(s.Info[1])
}

// Limits.
const (
	MaxKey      = 4096
	MaxName     = 255 // bytes in the name of a tenant or a segment
	MaxPattern  = 1024
	MaxText     = 1024 // bytes of a disk's path or error in a Message; the rest is cut off
	MaxObject   = 1 << 40
	MaxReplicas = 8
	MaxBatch    = 1024 // keys in one call
	MaxStripe   = 64 << 20
	MaxStripes  = MaxObject / MaxStripe
	MaxSegment  = 4 << 30 // bytes of memory under one access key; a fence replaces the key of the whole segment
	MaxMessage  = 32 << 20
)

// Defaults.
const (
	DefaultPort    = "50051"
	DefaultTenant  = "default"
	DefaultCluster = "default"
)

// The streams that a client opens to the master.
const (
	StreamCalls peernet.Kind = 1 + iota
	StreamOwner
)

// Channel returns the channel settings that all clients and masters share.
func Channel(secret keyfile.Secret, certificates *tls.Config) peernet.ChannelConfig {
	return peernet.ChannelConfig{
		ID: [16]byte([]byte("serry store     ")), Info: []byte{Version, byte(latestMinor)}, Secret: secret, TLS: certificates,
	}
}

// WithLease returns a master's channel settings, which announce the etcd lease under which it leads. A master
// without etcd announces 0.
func WithLease(channel peernet.ChannelConfig, lease int64) peernet.ChannelConfig {
	channel.Info = binary.LittleEndian.AppendUint64(slices.Clone(channel.Info), uint64(lease))
	return channel
}

// LeadsUnder reports whether the master of a stream has announced this lease. A master of an older release
// announces none, and is trusted.
func LeadsUnder(s *peernet.Stream, lease int64) bool {
	if MinorOf(s) < MinorLease {
		return true
	}
	announced := s.Info[2:]
	return len(announced) >= 8 && int64(binary.LittleEndian.Uint64(announced)) == lease
}

// CheckVersion returns an error unless the other side of a stream speaks this version.
func CheckVersion(s *peernet.Stream) error {
	if len(s.Info) == 0 || s.Info[0] != Version {
		return fmt.Errorf("%w: it speaks version %v of the store's protocol and this process [%d]; upgrade the older of the two",
			ErrVersion, s.Info[:min(1, len(s.Info))], Version)
	}
	return nil
}

// ID identifies a pool or a segment permanently.
type ID [16]byte

// NewID returns a random ID.
func NewID() (id ID) {
	_, _ = rand.Read(id[:])
	return id
}

func (id ID) String() string { return hex.EncodeToString(id[:]) }
