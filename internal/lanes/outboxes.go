package lanes

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// handoverTimeout is how long a peer may take to send the descriptor of its memory.
const handoverTimeout = 2 * time.Second

// outboxes holds this rank's memory, hands it to processes of the same user, and keeps the mappings of theirs.
// Unlike those of package rma, a mapping outlasts its owner, whose last operations the survivors may still need.
type outboxes struct {
	card     Card // without its tag
	own      *gpu.Memory
	listener net.Listener
	serving  sync.WaitGroup

	mu    sync.Mutex
	peers map[[16]byte]mapping
}

type mapping struct {
	*gpu.Memory
	lifeline int // see gpu.Export
}

func (c Card) socket() string    { return fmt.Sprintf("@serry-lanes-%x", c.ID) }
func (c Card) laneBytes() uint64 { return kernels.LaneTableBytes + uint64(c.Ranks+1)*c.PartBytes }

func (c Card) resultBytes() uint64 { return Count * uint64(c.Ranks) * c.PartBytes }

func newOutboxes(d *gpu.Device, c Card) (_ *outboxes, err error) {
	_, _ = rand.Read(c.ID[:]) // it never fails
	o := &outboxes{card: c, peers: map[[16]byte]mapping{}}
	if o.own, err = d.Create(int(Count * c.laneBytes())); err != nil {
		return nil, err
	}
	export, err := o.own.Export()
	if err == nil {
		o.listener, err = (&net.ListenConfig{Control: fork.Control}).Listen(context.Background(), "unix", c.socket())
	}
	if err != nil {
		o.own.Close()
		return nil, err
	}
	o.serving.Go(func() {
		defer bug.Caught()
		o.serve(export)
	})
	return o, nil
}

func (o *outboxes) serve(export gpu.Export) {
	for {
		conn, err := o.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // the process is out of descriptors
			time.Sleep(handoverTimeout / 10)
			continue
		}
		if raw, err := ofSameUser(conn); err == nil {
			_ = raw.Control(func(fd uintptr) { _, _ = host.SendFds(int(fd), []byte{0}, export.FD, export.Lifeline) })
		}
		_ = conn.Close()
	}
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

// fetch returns the descriptors that a peer sends, also after an error.
func fetch(c Card) (fds []int, err error) {
	conn, err := net.DialTimeout("unix", c.socket(), handoverTimeout)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(handoverTimeout))
	raw, err := ofSameUser(conn)
	if err != nil {
		return nil, err
	}
	late := raw.Read(func(fd uintptr) bool {
		_, fds, err = host.RecvFds(int(fd), make([]byte, 1))
		return !errors.Is(err, unix.EAGAIN)
	})
	if err == nil && len(fds) != 2 {
		err = fmt.Errorf("it has sent %d descriptors", len(fds))
	}
	return fds, errors.Join(late, err)
}

// memory returns a rank's memory. It calls CUDA only the first time.
func (o *outboxes) memory(c Card) (*gpu.Memory, error) {
	if c.ID == o.card.ID {
		return o.own, nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if m, ok := o.peers[c.ID]; ok {
		return m.Memory, nil
	}
	d, peer := o.own.Device, gpu.ByUUID(c.GPU)
	switch {
	case o.peers == nil:
		return nil, errClosed
	case c.Ranks != o.card.Ranks || c.PartBytes != o.card.PartBytes:
		return nil, fmt.Errorf("the buffer of rank %d has another size: %d bytes for %d ranks, against %d for %d here",
			c.Rank, c.resultBytes(), c.Ranks, o.card.resultBytes(), o.card.Ranks)
	case peer == nil:
		return nil, fmt.Errorf("the GPU of rank %d is on another host, or CUDA_VISIBLE_DEVICES hides it", c.Rank)
	case peer.UUID == d.UUID:
		return nil, fmt.Errorf("rank %d has the same GPU", c.Rank)
	case !d.CanAccess(peer) || !d.HasPeerAtomics(peer):
		return nil, fmt.Errorf("%v and %v have no peer atomics, which need NVLink", d, peer)
	}
	var m *gpu.Memory
	fds, err := fetch(c)
	if err == nil {
		m, err = d.Import(fds[0], len(o.own.Bytes))
	}
	if err == nil {
		o.peers[c.ID], fds = mapping{m, fds[1]}, fds[:1]
	} else {
		err = fmt.Errorf("the memory of rank %d cannot be mapped: %w", c.Rank, err)
	}
	for _, fd := range fds {
		_ = unix.Close(fd)
	}
	return m, err
}

// abandoned reports whether the owner has died, or closed its buffer.
func (m mapping) abandoned() bool {
	n, err := unix.Read(m.lifeline, make([]byte, 1))
	return n == 0 && err == nil
}

func (m mapping) close() {
	m.Close()
	_ = unix.Close(m.lifeline)
}

// alive reports whether a peer still has its buffer.
func (o *outboxes) alive(id [16]byte) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	m, ok := o.peers[id]
	return ok && !m.abandoned()
}

// prune unmaps the abandoned memory that is not needed. The GPU must be idle.
func (o *outboxes) prune(needed map[[16]byte]bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for id, m := range o.peers {
		if !needed[id] && m.abandoned() {
			m.close()
			delete(o.peers, id)
		}
	}
}

// close frees everything. The GPU must be idle.
func (o *outboxes) close() {
	_ = o.listener.Close()
	o.serving.Wait()
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, m := range o.peers {
		m.close()
	}
	o.peers = nil
	o.own.Close()
}
