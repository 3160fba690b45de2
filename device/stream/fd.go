package stream

import (
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// Pipe is a connection that is no socket: an RDMA connection, or a simulation's. No method blocks.
type Pipe interface {
	Send(b []byte) (int, error) // unix.EAGAIN: no room now
	Recv(b []byte) (int, error) // unix.EAGAIN: nothing has come; 0, nil: the end
	CloseWrite()
	Close()
}

// fd is a descriptor of ours that several goroutines use: it is closed when the last of them has let go, so its number
// can not come to mean another file under anybody's hands.
type fd struct {
	n       int // to wait on
	socks   []int
	stripes *stripes     // if they are several
	pipe    Pipe         // in their place
	refs    atomic.Int64 // uses, plus closedBit once close was called
}

const closedBit = 1 << 40

// maxVector is how many runs of bytes one call of the kernel takes.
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

// each makes a vectored call of plain ones.
func each(v [][]byte, move func([]byte) (int, error)) (n int, _ error) {
	for _, b := range v {
		k, err := move(b)
		if err != nil && n == 0 {
			return 0, err
		}
		if n += k; k < len(b) {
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

// use returns the number, valid until done.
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

// close ends it for new users; who is inside a call gets end of file.
func (f *fd) close() {
	if _, ok := f.use(); !ok { // or the last user might free the numbers before the shutdown
		return
	}
	if f.refs.Or(closedBit) > 1 && f.pipe == nil {
		f.shutdown(unix.SHUT_RDWR)
	}
	f.done()
}
