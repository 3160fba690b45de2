package mesh

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// hubs holds the RDMA completion queues of the links that are on rails. While a caller polls the queues, they cause no interrupts. At other
// times they are armed, so that a completion wakes the loop. The list is replaced under mu and never modified, so readers need no lock.
type hubs struct {
	epoll   *host.Epoll
	list    atomic.Pointer[[]*hub]
	closing sync.WaitGroup // counts the pipes that are being destroyed

	mu     sync.Mutex // held while a pipe is created
	lastID uint64
}

type hub struct {
	*rdmapipe.Hub
	id   uint64
	rail *rails.Rail
}

func (s *hubs) all() []*hub {
	if list := s.list.Load(); list != nil {
		return *list
	}
	return nil
}

// newPipe creates a pipe to a peer. The rail must support messages (it has a Messenger).
func (s *hubs) newPipe(rail *rails.Rail, peer uint64) (*rdmapipe.Pipe, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.all() {
		if h.rail != rail {
			continue
		}
		if pipe, err := h.NewPipe(peer); err != rdmapipe.ErrFull {
			return pipe, err
		}
	}
	q, err := rail.Messenger().OpenMessages()
	if err != nil {
		return nil, err
	}
	s.lastID++
	h := &hub{rdmapipe.NewHub(q), s.lastID, rail}
	pipe, err := h.NewPipe(peer)
	if err != nil {
		return nil, err
	}
	list := append(slices.DeleteFunc(slices.Clone(s.all()), (*hub).Closed), h)
	s.list.Store(&list)
	if err := s.epoll.Add(q.Fd(), host.ReadyIn, h.id<<tokenBits|tokenHub); err != nil {
		pipe.Close()
		return nil, err
	}
	h.Arm()
	return pipe, nil
}

// poll and arm call rdmapipe.Hub's methods of those names on all hubs.
func (s *hubs) poll() (ready bool) {
	for _, h := range s.all() {
		ready = h.Poll() || ready
	}
	return ready
}

func (s *hubs) arm() (ready bool) {
	for _, h := range s.all() {
		ready = h.Arm() || ready
	}
	return ready
}

func (s *hubs) acknowledge(id uint64) {
	for _, h := range s.all() {
		if h.id == id {
			h.Acknowledge()
		}
	}
}

// pollRails polls the links whose pipes have had events.
func (l *loop) pollRails() {
	l.ready = l.ready[:0]
	for _, h := range l.hubs.all() {
		l.ready = h.Ready(l.ready)
	}
	for _, id := range l.ready {
		if p := l.byID[id]; p != nil {
			l.poll(p)
		}
	}
}
