// Package tcp is the link between any two hosts: frames over a TCP connection, checked by CRC32C, replayed over the next
// connection when one is lost.
//
// Programs normally use packages pg and ep instead.
package tcp

import (
	"log/slog"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/stream"
)

// Options of a Link.
type Options struct {
	Peer    string // whom errors name
	NoSum   bool   // leave the checksum out; both sides alike
	Backlog int    // default 8 MiB
	Wake    func() // see stream.Options

	// Deprecated: ZeroCopy and Log have no effect.
	ZeroCopy stream.ZeroCopy
	Log      *slog.Logger
}

// New returns a link without a connection: Attach gives it one.
func New(o Options) *stream.Link {
	return stream.New(stream.Options{
		Caps: device.Caps{Name: "tcp"}, Peer: o.Peer, Sum: !o.NoSum, Backlog: o.Backlog, Wake: o.Wake,
	})
}
