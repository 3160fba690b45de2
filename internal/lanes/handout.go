package lanes

import (
	"context"
	"errors"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
)

const (
	// handoverTimeout is how long a peer may take to send what its handout has.
	handoverTimeout = 2 * time.Second
	handoutBytes    = 128
)

// handout is an abstract socket that sends a message and some descriptors to each process of the same user.
type handout struct {
	listener net.Listener
	serving  sync.WaitGroup
}

func socketOf(name string) string { return "@serry-lanes-" + name }

func openHandout(name string, message func() []byte, fds ...int) (*handout, error) {
	listener, err := (&net.ListenConfig{Control: fork.Control}).Listen(context.Background(), "unix", socketOf(name))
	if err != nil {
		return nil, err
	}
	h := &handout{listener: listener}
	h.serving.Go(func() {
		defer bug.Caught()
		h.serve(message, fds)
	})
	return h, nil
}

func (h *handout) serve(message func() []byte, fds []int) {
	for {
		conn, err := h.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // the process is out of descriptors
			time.Sleep(handoverTimeout / 10)
			continue
		}
		if raw, err := ofSameUser(conn); err == nil {
			_ = raw.Control(func(fd uintptr) { _, _ = host.SendFds(int(fd), message(), fds...) })
		}
		_ = conn.Close()
	}
}

func (h *handout) close() {
	_ = h.listener.Close()
	h.serving.Wait()
}

func ofSameUser(conn net.Conn) (syscall.RawConn, error) {
	raw, err := conn.(*net.UnixConn).SyscallConn()
	if err != nil {
		return nil, err
	}
	uid := -1
	_ = raw.Control(func(fd uintptr) { _, uid, err = host.PeerCred(int(fd)) })
	if err == nil && uid != os.Geteuid() {
		err = errors.New("it runs as another user")
	}
	return raw, err
}

// fetch returns what a peer's handout sends. The caller must close the descriptors, also after an error.
func fetch(name string) (message []byte, fds []int, err error) {
	conn, err := net.DialTimeout("unix", socketOf(name), handoverTimeout)
	if err != nil {
		return nil, nil, err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(handoverTimeout))
	raw, err := ofSameUser(conn)
	if err != nil {
		return nil, nil, err
	}
	message, n := make([]byte, handoutBytes), 0
	late := raw.Read(func(fd uintptr) bool {
		n, fds, err = host.RecvFds(int(fd), message)
		return !errors.Is(err, unix.EAGAIN)
	})
	return message[:max(n, 0)], fds, errors.Join(late, err)
}

func closeAll(fds []int) {
	for _, fd := range fds {
		_ = unix.Close(fd)
	}
}
