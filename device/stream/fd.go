package stream

import (
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// Pipe is a byte stream that is not a socket, such as an RDMA connection or a simulated one. No method blocks.
type Pipe interface {
	Send(b []byte) (int, error) // returns unix.EAGAIN if there is no room
	Recv(b []byte) (int, error) // returns unix.EAGAIN if nothing has arrived, and 0, nil at the end of the stream
	CloseWrite()
	Close()
}

// fd is a reference-counted connection that several goroutines use. Its descriptors are closed only after the last user has called done, so
// the kernel cannot reuse their numbers during a call.
type fd struct {
	n       int // the descriptor to wait on, or -1 for a pipe
	socks   []int
	stripes *stripes     // set if there are several sockets
	pipe    Pipe         // if set, used instead of sockets
	refs    atomic.Int64 // the number of users, plus closedBit once close was called
}

const closedBit = 1 << 40

// maxVector is the maximum number of buffers in one vectored system call.
const maxVector = 64

func length(v [][]byte) (n int) {
	for _, b := range v {
		n += len(b)
	}
	return n
}

func (f *fd) send(v [][]byte) (int, error) {
	if f.pipe != nil {
		return each(v, f.pipe.Send)
	}
	if f.stripes != nil {
		return f.stripes.send(v)
	}
	return sendTo(f.n, v)
}

func (f *fd) recv(v [][]byte) (int, error) {
	if f.pipe != nil {
		return each(v, f.pipe.Recv)
	}
	if f.stripes != nil {
		return f.stripes.recv(v)
	}
	return recv(f.n, v...)
}

// each emulates a vectored call by calling move for each buffer, until a call is short.
func each(v [][]byte, move func([]byte) (int, error)) (n int, _ error) {
	for _, b := range v {
		k, err := move(b)
		if err != nil && n == 0 {
			return 0, err
		}
		n += k
		if k < len(b) {
			break
		}
	}
	return n, nil
}

func (f *fd) closeWrite() {
	if f.pipe != nil {
		f.pipe.CloseWrite()
		return
	}
	f.shutdown(unix.SHUT_WR)
}

func (f *fd) shutdown(how int) {
	for _, sock := range f.socks {
		_ = unix.Shutdown(sock, how)
	}
}

func (f *fd) free() {
	if f.pipe != nil {
		f.pipe.Close()
		return
	}
	if f.stripes != nil {
		_ = f.stripes.ep.Close()
	}
	for _, sock := range f.socks {
		unix.Close(sock)
	}
}

// use takes a reference and returns the descriptor, which stays open until done. It returns false after close.
func (f *fd) use() (int, bool) {
	for {
		r := f.refs.Load()
		if r >= closedBit {
			return -1, false
		}
		if f.refs.CompareAndSwap(r, r+1) {
			return f.n, true
		}
	}
}

func (f *fd) done() {
	if f.refs.Add(-1) == closedBit {
		f.free()
	}
}

// close makes later calls of use fail, and shuts the sockets down so that calls in progress see end of file.
func (f *fd) close() {
	if _, ok := f.use(); !ok { // hold a reference, or the last user might close the sockets before the shutdown
		return
	}
	if f.refs.Or(closedBit) > 1 && f.pipe == nil {
		f.shutdown(unix.SHUT_RDWR)
	}
	f.done()
}
