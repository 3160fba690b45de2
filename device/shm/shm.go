// Package shm is the link between two processes on one host. Frames travel over a unix socket. Each process also maps the other's
// shared-memory segment read-only, so that bulk data is written there by its owner and read directly by peers.
//
// Programs normally use packages pg and ep instead.
package shm

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/stream"
)

// Options of a Link.
type Options struct {
	Peer    string // the peer's name in errors
	Backlog int    // default 8 MiB
	Wake    func() // see stream.Options
}

// New returns a link without a connection. Call Attach to connect it.
func New(o Options) *stream.Link {
	return stream.New(stream.Options{
		Caps: device.Caps{Name: "shm", SharesMemory: true}, Peer: o.Peer, Backlog: o.Backlog, Wake: o.Wake,
	})
}
