package tcp

import (
	"log/slog"
	"net"

	"golang.org/x/sys/unix"
)

// Route describes the path that the kernel has chosen for a connection, and the options that Tune has set.
type Route struct {
	Local bool // both ends are in the same network stack

	from       net.IP
	noDelay    bool
	congestion string
}

// Tune sets the socket options of a link's connection. It does not set buffer sizes, because that turns off the kernel's autotuning.
func Tune(fd int) Route {
	from, to := ip(unix.Getsockname(fd)), ip(unix.Getpeername(fd))
	r := Route{from: from, Local: to.IsLoopback() || to.Equal(from)}
	r.noDelay = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1) == nil
	r.congestion = congestion(fd, r.Local)
	return r
}

func ip(a unix.Sockaddr, _ error) net.IP {
	switch a := a.(type) {
	case *unix.SockaddrInet4:
		return a.Addr[:]
	case *unix.SockaddrInet6:
		return a.Addr[:]
	}
	return nil
}

// LogValue implements slog.LogValuer.
func (r Route) LogValue() slog.Value {
	attrs := []slog.Attr{slog.Any("from", r.from)}
	all, _ := net.Interfaces()
	for _, ifi := range all {
		addrs, _ := ifi.Addrs()
		for _, a := range addrs {
			if n, ok := a.(*net.IPNet); ok && n.IP.Equal(r.from) {
				attrs = append(attrs, slog.String("interface", ifi.Name), slog.Int("mtu", ifi.MTU))
			}
		}
	}
	return slog.GroupValue(append(attrs, slog.Bool("local", r.Local), slog.Bool("nodelay", r.noDelay),
		slog.String("congestion", r.congestion), slog.String("buffers", "autotuned"))...)
}
