package harness

import (
	"net"
	"strconv"
	"testing"
	"time"
)

// FreePort returns a port that the kernel will not assign to another socket for a minute, because a closed connection is left on it in
// TIME_WAIT. A server that sets SO_REUSEADDR, as Go's do, can still listen there.
func FreePort(t testing.TB) string {
	t.Helper()
	port, err := freePort()
	if err != nil {
		t.Fatalf("reserving a port on loopback: %v", err)
	}
	return strconv.Itoa(port)
}

func freePort() (int, error) {
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return 0, err
	}
	defer l.Close()
	deadline := time.Now().Add(30 * time.Second)
	if err := l.SetDeadline(deadline); err != nil {
		return 0, err
	}
	client, err := (&net.Dialer{Deadline: deadline}).Dial("tcp", l.Addr().String())
	if err != nil {
		return 0, err
	}
	defer client.Close()
	server, err := l.Accept()
	if err != nil {
		return 0, err
	}
	return l.Addr().(*net.TCPAddr).Port, server.Close()
}
