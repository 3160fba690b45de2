package rma

import (
	"fmt"
	"io"
	"net"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/internal/transport/sockstate"
)

// A connection starts with a hello from the initiator and one from the target:
//
//	0 checksum of the rest (4)  4 version  5 flags  6 status  7 zero  8 four words
//
//	a lane, initiator   its token (2 words), its id
//	a lane, target      its token (2 words), the lane's id, the address of its region table. Over a network, its time takes the token's place
//	a mapping           the key (2 words); the target answers with the sizes of the region and of its file, and passes the file
//	an offer            the sizes of local memory and of its file, the initiator's id, the address. After the target's hello the
//	                    initiator passes the file, and the target confirms that with another hello
//	RDMA control        its features, and the rails.Need of the lane. The target answers with its features, 1 if it has no room for the
//	                    lane, the lane's id, and the ports that have its host memory (control.go). In 0.2.0 all but the id are 0
//	GPU peer access     the same (peerprotocol.go)
//
// On a Unix socket the initiator then sends one byte. It is 1 if each side can read the other's memory. Otherwise it is 0, and the two
// sides exchange the segments of a ringPipe.
const (
	helloBytes = 40
	version    = 1

	flagChecksum = 1 << 0
	flagMap      = 1 << 1
	flagRails    = 1 << 2
	flagNear     = 1 << 4 // with flagRails: the answer about ports begins with those near GPUs
	flagBounce   = 1 << 5 // with flagRails: the initiator can use bounce buffers
	flagPeer     = 1 << 6 // 1 << 3 belonged to an earlier GPU protocol, whose peers now copy through the host
	flagOffer    = 1 << 7

	// flagLongPulls, in the target's hello for a lane, says that it accepts pulls of up to maxLongPullBytes.
	flagLongPulls = flagOffer

	// flagPadded, in both hellos of a lane, makes its replies paddedReplyBytes long.
	flagPadded = flagNear

	// featureLayouts says that a process supports controlLocate, and marks the keys of transient regions.
	featureLayouts = 1 << 0

	setupTimeout = 5 * time.Second
)

// hello is each side's first message on a connection. The meaning of words depends on flags, as listed above.
type hello struct {
	flags  uint8
	status status
	words  [4]uint64
}

func (h hello) token() cma.Token { return cma.Token{Addr: h.words[0], Value: h.words[1]} }

func (h hello) encode() []byte {
	b := append(make([]byte, 4, helloBytes), version, h.flags, byte(h.status), 0)
	for _, w := range h.words {
		b = le.AppendUint64(b, w)
	}
	le.PutUint32(b, wire.Checksum(0, b[4:]))
	return b
}

func readHello(r io.Reader) (h hello, err error) {
	b := make([]byte, helloBytes)
	if _, err := io.ReadFull(r, b); err != nil {
		return h, err
	}
	switch {
	case le.Uint32(b) != wire.Checksum(0, b[4:]) || status(b[6]) >= statuses:
		return h, fmt.Errorf("%w: a malformed hello", errCorrupt)
	case b[4] != version:
		return h, fmt.Errorf("%w: the peer uses transfer protocol %d, this process uses %d: use the same serry version on both", device.ErrLost, b[4], version)
	}
	h.flags, h.status = b[5], status(b[6])
	for i := range h.words {
		h.words[i] = le.Uint64(b[8+8*i:])
	}
	return h, nil
}

// exchange sends a hello and returns the answer.
func exchange(c net.Conn, h hello) (hello, error) {
	_ = c.SetDeadline(time.Now().Add(setupTimeout))
	if _, err := c.Write(h.encode()); err != nil {
		return hello{}, err
	}
	return readHello(c)
}

// connection is a lane's transport after the setup.
type connection struct {
	pipe      pipe
	id        uint64
	transport string // "tcp", "tls", "cma" or "shm"
	checksum  bool
	replySize int
	loopback  bool // both ends are on this host
	rtt       time.Duration

	// At the initiator, over a network:
	socket    *sockstate.Probe
	theirTime time.Duration // from the target's hello; 0 if it has none

	// With single-copy access:
	view      *region.View // initiator: the target's regions
	longPulls bool         // initiator: the target has sent flagLongPulls
	permit    *cma.Permit  // initiator: lets the target read this process
	source    *cma.Process // target: the initiator
}

func transportOf(c net.Conn) string {
	switch c.(type) {
	case *net.UnixConn:
		return "cma"
	case *net.TCPConn:
		return "tcp"
	}
	return "tls"
}

func isLoopback(c net.Conn) bool {
	from, ok := c.LocalAddr().(*net.TCPAddr)
	to, _ := c.RemoteAddr().(*net.TCPAddr)
	return ok && to != nil && (to.IP.IsLoopback() || to.IP.Equal(from.IP))
}

// laneFlags returns the flags that take effect if both sides send them.
func laneFlags(c net.Conn, o Options) uint8 {
	switch {
	case transportOf(c) == "cma":
		return 0
	case transportOf(c) == "tls", o.NoChecksum:
		return flagPadded
	}
	return flagPadded | flagChecksum
}

// agree applies the flags that both hellos have.
func (conn *connection) agree(flags uint8) {
	conn.checksum, conn.replySize = flags&flagChecksum != 0, replyBytes
	if flags&flagPadded != 0 {
		conn.replySize = paddedReplyBytes
	}
}

// openLane runs the initiator's side of the setup.
func openLane(c net.Conn, o Options, initiator uint64) (_ *connection, err error) {
	conn := &connection{transport: transportOf(c), loopback: isLoopback(c) || transportOf(c) == "cma"}
	mine := hello{flags: laneFlags(c, o), words: [4]uint64{2: initiator}}
	unix, sameHost := c.(*net.UnixConn)
	if sameHost && !o.NoCMA {
		if permit, permitErr := cma.NewPermit(); permitErr == nil {
			mine.words[0], mine.words[1] = permit.Addr, permit.Value
			conn.permit = permit
			defer func() {
				if conn.view == nil || err != nil {
					conn.permit = nil
					permit.Free()
				}
			}()
		}
	}
	start := time.Now()
	theirs, err := exchange(c, mine)
	if err != nil {
		return nil, err
	}
	conn.rtt, conn.id = time.Since(start), theirs.words[2]
	conn.agree(mine.flags & theirs.flags)
	if sameHost {
		direct := byte(0)
		if target := cma.Probe(peerProcess(unix), theirs.token()); conn.permit != nil && target.Err() == nil {
			direct, conn.view = 1, region.NewView(target, theirs.words[3])
			conn.longPulls = theirs.flags&flagLongPulls != 0
		}
		if _, err := c.Write([]byte{direct}); err != nil {
			return nil, err
		}
	} else {
		conn.socket, conn.theirTime = sockstate.New(c), time.Duration(theirs.words[0])
	}
	return conn, conn.attach(c, sameHost && conn.view == nil, true)
}

// acceptLane runs the target's side of the setup, after the initiator's hello.
func acceptLane(c net.Conn, theirs hello, id uint64, table *region.Table, o Options) (*connection, error) {
	mine := hello{flags: laneFlags(c, o) | flagLongPulls}
	mine.words[2] = id
	conn := &connection{id: id, transport: transportOf(c)}
	conn.agree(mine.flags & theirs.flags)
	unix, sameHost := c.(*net.UnixConn)
	if sameHost && !o.NoCMA {
		token, err := cma.Self()
		if source := cma.Probe(peerProcess(unix), theirs.token()); err == nil && source.Err() == nil {
			mine.words[0], mine.words[1], mine.words[3] = token.Addr, token.Value, table.Address()
			conn.source = source
		}
	}
	if !sameHost {
		mine.words[0] = uint64(now())
	}
	if _, err := c.Write(mine.encode()); err != nil {
		return nil, err
	}
	if sameHost {
		direct := []byte{0}
		if _, err := io.ReadFull(c, direct); err != nil {
			return nil, err
		}
		if direct[0] == 0 {
			conn.source = nil
		}
	}
	return conn, conn.attach(c, sameHost && conn.source == nil, false)
}

// attach ends the setup and makes the pipe.
func (conn *connection) attach(c net.Conn, ring, first bool) (err error) {
	if ring {
		conn.transport = "shm"
		conn.pipe, err = newRingPipe(c.(*net.UnixConn), first)
		return err
	}
	if err = c.SetDeadline(time.Time{}); err == nil {
		conn.pipe, err = newPipe(c)
	}
	return err
}
