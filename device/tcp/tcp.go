// Package tcp is the link between any two hosts. It sends frames over a TCP connection, checks them with CRC32C, and resends them over the
// next connection if one is lost.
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
	Peer    string // the peer's name in errors
	NoSum   bool   // omit the checksum; both sides must agree
	Backlog int    // default 8 MiB
	Wake    func() // see stream.Options

	// Deprecated: ZeroCopy and Log have no effect.
	ZeroCopy stream.ZeroCopy
	Log      *slog.Logger
}

// New returns a link without a connection. Call Attach to connect it.
func New(o Options) *stream.Link {
	return stream.New(stream.Options{
		Caps: device.Caps{Name: "tcp"}, Peer: o.Peer, Sum: !o.NoSum, Backlog: o.Backlog, Wake: o.Wake,
	})
}
