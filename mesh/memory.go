package mesh

import (
	"fmt"
	"net"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// The memory message, on a unix socket:
//
//	size of the sender's segment (8), index of the death word that the receiver shall watch (4), flags (1)
//	with the descriptors: segment, pidfd (flag 1), control block (flag 2)
const (
	withPidfd   = 1
	withControl = 2
)

func closeFd(fd int) { _ = unix.Close(fd) }

func closeFds(fds []int) {
	for _, fd := range fds {
		closeFd(fd)
	}
}

// exchangeMemory sends our segment to the other side, and maps the other side's. deathIndex identifies the death word in our segment that
// the other side must watch.
func (m *Mesh) exchangeMemory(t *handshake, first bool) (f *peerSegment, deathIndex uint32, err error) {
	deathIndex = m.seg.allocDeathWord()
	defer func() {
		if err != nil {
			m.seg.freeDeathWord(deathIndex)
			f.close()
			f, deathIndex = nil, noWatcher
		}
	}()
	gave := false
	if first {
		gave, err = m.sendMemory(t, deathIndex)
		if err != nil {
			return nil, deathIndex, err
		}
	}
	f, err = m.receiveMemory(t)
	if err != nil {
		return nil, deathIndex, err
	}
	if !first {
		gave, err = m.sendMemory(t, deathIndex)
		if err != nil {
			return f, deathIndex, err
		}
	}
	f.hasControl = f.hasControl || gave
	return f, deathIndex, nil
}

// sendMemory sends the memory message, and reports whether it included the control block.
//
// The peer gets a descriptor that was reopened read-only, which cannot be mapped writable. A write seal would protect the segment too, but
// the kernel cannot free the pages of a write-sealed memfd.
func (m *Mesh) sendMemory(t *handshake, deathIndex uint32) (words bool, err error) {
	var e codec.Encoder
	e.U64(m.seg.size)
	e.U32(deathIndex)
	flags := uint8(0)
	seg, err := m.seg.ReadOnlyFD()
	if err != nil {
		return false, err
	}
	defer closeFd(seg)
	fds := []int{seg}
	if m.pidfd >= 0 {
		flags |= withPidfd
		fds = append(fds, m.pidfd)
	}
	if w := m.control.Load(); w != nil {
		flags |= withControl
		fds = append(fds, w.FD())
	}
	e.U8(flags)
	return flags&withControl != 0, t.send(msgMemory, e, fds...)
}

func (m *Mesh) receiveMemory(t *handshake) (*peerSegment, error) {
	b, fds, err := t.receiveFiles(msgMemory)
	if err != nil {
		return nil, err
	}
	d := codec.Decoder{Rest: b}
	size, watch, flags := d.U64(), d.U32(), d.U8()
	want := 1
	if flags&withPidfd != 0 {
		want++
	}
	if flags&withControl != 0 {
		want++
	}
	if d.Bad || len(fds) != want {
		closeFds(fds)
		return nil, t.refuse(noMemory("memory message of %d bytes with %d descriptors, want %d", len(b), len(fds), want))
	}
	pidfd, words := -1, -1
	rest := fds[1:]
	if flags&withPidfd != 0 {
		pidfd, rest = rest[0], rest[1:]
	} else if pid, err := peernet.PeerPID(t.Conn); err == nil && pid > 0 {
		// The peer could not pass a pidfd, so open one from its PID. That PID is unlikely to have been reused since the peer sent its
		// message.
		if fd, err := host.PidfdOpen(pid); err == nil {
			pidfd = fd
		}
	}
	if flags&withControl != 0 {
		words = rest[0]
	}
	f, err := openPeerSegment(t.addr, size, watch, fds[0], pidfd)
	if err != nil {
		if words >= 0 {
			closeFd(words)
		}
		return nil, t.refuse(noMemory("%s", err))
	}
	m.probeCMA(t, f)
	if words >= 0 {
		f.hasControl = true
		m.mapControl(words, t.addr.Name)
	}
	return f, nil
}

// detachFd closes c and returns a duplicate of its descriptor, which Go's poller does not watch. The caller owns it.
func detachFd(c net.Conn) (int, error) {
	sc, ok := c.(syscall.Conn)
	if !ok {
		return -1, fmt.Errorf("mesh: %T has no descriptor", c)
	}
	rc, err := sc.SyscallConn()
	if err != nil {
		return -1, err
	}
	fd := -1
	cerr := rc.Control(func(n uintptr) { fd, err = unix.FcntlInt(n, unix.F_DUPFD_CLOEXEC, 3) })
	c.Close()
	if cerr != nil {
		err = cerr
	}
	if err != nil {
		return -1, err
	}
	return fd, nil
}
