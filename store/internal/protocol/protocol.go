// Package protocol defines the messages between the clients, owners and master of the store.
//
// A client makes calls, one at a time on each connection. A request is a Header and the arguments of its Method. The kind of a
// response is a Status: after OK the results follow, otherwise a text. An owner has one more connection, on which the master sends
// Commands and the owner sends Reports, each in order.
package protocol

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// Version changes with every change of the messages. The two sides of a connection must have the same one.
const Version = 4

// Limits.
const (
	MaxKey      = 4096
	MaxName     = 255 // of a tenant or a segment
	MaxPattern  = 1024
	MaxObject   = 1 << 40
	MaxReplicas = 8
	MaxBatch    = 1024 // keys in one call
	MaxStripe   = 64 << 20
	MaxStripes  = MaxObject / MaxStripe
	MaxSegment  = 4 << 30 // bytes of memory under one key, which a fence replaces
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

// Channel returns what the channels of all clients and masters have in common.
func Channel(secret string) peernet.ChannelConfig {
	cfg := peernet.ChannelConfig{ID: [16]byte([]byte("serry store     ")), Info: []byte{Version}}
	if secret != "" {
		sum := sha256.Sum256(append(cfg.ID[:], secret...))
		cfg.Key = sum[:]
	}
	return cfg
}

// CheckVersion returns an error unless the other side of a stream speaks this version.
func CheckVersion(s *peernet.Stream) error {
	if len(s.Info) == 0 || s.Info[0] != Version {
		return fmt.Errorf("%w: it speaks version %v of the store's protocol and this process [%d]; use one serry release in the whole pool",
			ErrVersion, s.Info[:min(1, len(s.Info))], Version)
	}
	return nil
}

// ID names a pool or a segment for good.
type ID [16]byte

// NewID returns a random ID.
func NewID() (id ID) {
	_, _ = rand.Read(id[:])
	return id
}

func (id ID) String() string { return hex.EncodeToString(id[:]) }
