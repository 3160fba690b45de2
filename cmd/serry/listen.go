package main

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strconv"
	"syscall"
	"time"
)

// errPortInUse is wrapped by the error that listenFlag returns if the port is taken.
var errPortInUse = errors.New("is in use")

// listenFlag listens on the address that a flag names.
func listenFlag(flag, address string) (net.Listener, error) {
	host, port, err := net.SplitHostPort(address)
	if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil {
		return nil, &exitCode{exitUsage, fmt.Errorf("%s %q: want host:port, [IPv6]:port or :port, with a port from 0 to 65535", flag, address)}
	}
	l, err := net.Listen("tcp", address)
	if errors.Is(err, syscall.EADDRINUSE) {
		return nil, fmt.Errorf("port %s of %s %w: stop the process that listens there, or choose another port", port, cmp.Or(host, "this host"), errPortInUse)
	}
	return l, err
}

// httpURL returns the URL at which other processes reach a listener.
func httpURL(l net.Listener, path string) string {
	address := l.Addr().(*net.TCPAddr)
	host := address.IP.String()
	if name, err := os.Hostname(); err == nil && address.IP.IsUnspecified() {
		host = name
	}
	return "http://" + net.JoinHostPort(host, strconv.Itoa(address.Port)) + path
}

// serveHTTP serves in the background until the returned server is closed or fails. It then sends an error to ended, which must have room
// for it.
func serveHTTP(l net.Listener, h http.Handler, writeTimeout time.Duration, ended chan<- error) *http.Server {
	server := &http.Server{Handler: h, ReadTimeout: 30 * time.Second, WriteTimeout: writeTimeout, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 64 << 10}
	go func() { ended <- server.Serve(l) }()
	return server
}
