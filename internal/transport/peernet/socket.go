package peernet

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/fork"
)

// keepAlive keeps idle connections in the tables of firewalls, and ends those whose other side has vanished.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: 15 * time.Second, Interval: 15 * time.Second, Count: 9}

// Dial makes a connection for Channel.OpenStream. network is "tcp" or "unix". The error wraps ErrAbsent if nothing listens.
func Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return dialFrom(ctx, network, address, netip.Addr{})
}

// dialFrom is like Dial, but binds to the local address source if that is valid.
func dialFrom(ctx context.Context, network, address string, source netip.Addr) (net.Conn, error) {
	d := net.Dialer{Control: fork.Control, KeepAliveConfig: keepAlive}
	if source.IsValid() {
		d.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(source, 0))
	}
	c, err := d.DialContext(ctx, network, address)
	if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ENOENT) {
		return nil, fmt.Errorf("%w: %w", ErrAbsent, err)
	}
	if err != nil {
		return nil, explainFiles(err)
	}
	if _, err := PeerPID(c); err != nil {
		_ = c.Close()
		return nil, err
	}
	return c, nil
}

// PeerPID returns the process at the other end of a Unix socket, or 0 if it is not known. The error is a Refusal if that process
// runs as another user.
func PeerPID(c net.Conn) (pid int, err error) {
	u, ok := c.(*net.UnixConn)
	if !ok {
		return 0, nil
	}
	rc, err := u.SyscallConn()
	if err != nil {
		return 0, err
	}
	var uid int
	if cerr := rc.Control(func(fd uintptr) { pid, uid, err = host.PeerCred(int(fd)) }); cerr != nil {
		return 0, cerr
	}
	if err == nil && uid != os.Geteuid() {
		err = refusal(OtherUser, "it runs as user %d, this process as %d", uid, os.Geteuid())
	}
	return pid, err
}

// abort closes a connection at once. Closing a TLS connection in the regular way waits for a peer that does not read.
func abort(c net.Conn) {
	if t, ok := c.(*tls.Conn); ok {
		c = t.NetConn()
	}
	_ = c.Close()
}

// protocol is the protocol of a connection, as detected from its first bytes.
type protocol uint8

const (
	protoUnknown protocol = iota // more bytes are needed
	protoSerry
	protoTLS
	protoForeign
)

func classify(b []byte) protocol {
	switch n := min(len(b), len(magic)); {
	case string(b[:n]) == magic:
		return protoSerry
	case string(b[:n]) == magic[:n]:
		return protoUnknown
	case !bytes.HasPrefix([]byte{22, 3}, b[:min(n, 2)]): // a handshake record of TLS
		return protoForeign
	case n < 6:
		return protoUnknown
	case b[5] == 1: // its first message is a ClientHello
		return protoTLS
	}
	return protoForeign
}

// sniff classifies a connection without consuming anything.
func sniff(c *net.TCPConn) (proto protocol, err error) {
	rc, err := c.SyscallConn()
	if err != nil {
		return protoUnknown, err
	}
	var first [len(magic)]byte
	waitErr := rc.Read(func(fd uintptr) bool {
		n, _, rerr := unix.Recvfrom(int(fd), first[:], unix.MSG_PEEK)
		switch {
		case rerr == unix.EAGAIN:
			return false
		case rerr != nil:
			err = rerr
		case n == 0:
			err = io.EOF
		default:
			proto = classify(first[:n])
		}
		return err != nil || proto != protoUnknown
	})
	return proto, errors.Join(waitErr, err)
}
