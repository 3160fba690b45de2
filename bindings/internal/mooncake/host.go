package mooncake

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/device"
)

// Limits on the notifications of Mooncake peers that the program has not fetched yet.
const (
	maxQueued      = 65536
	maxQueuedBytes = 64 << 20
)

// host is the local engine as Mooncake peers see it. It implements tcpproto.Owner. mu guards the queue of notifications.
type host struct {
	name           string // empty without a metadata server, where the address serves as the name
	address        string
	port, dataPort int
	memory         *registry

	mu     sync.Mutex
	queued []tcpproto.Notification
	bytes  int
}

func (h *host) Segment(local net.Addr) tcpproto.Segment {
	address := h.address
	if local != nil && isWildcard(address) {
		address, _ = splitName(local.String(), true)
	}
	s := h.summary(address)
	all := slices.SortedFunc(slices.Values(h.memory.layout()), func(a, b buffer) int { return cmp.Compare(a.serial, b.serial) })
	for _, b := range all {
		s.Buffers = append(s.Buffers, tcpproto.Buffer{Name: "cpu:0", Addr: b.addr, Length: b.size})
	}
	return s
}

// summary returns the segment without its buffers.
func (h *host) summary(address string) tcpproto.Segment {
	return tcpproto.Segment{
		Name: cmp.Or(h.name, joinName(address, h.port)), Protocol: "tcp", DataHost: address, DataPort: uint16(h.dataPort), Version: 2,
		Timestamp: time.Now().Format("2006-01-02 15:04:05.000000"), Buffers: []tcpproto.Buffer{}, Serry: true,
	}
}

func (h *host) Locate(addr, size uint64) (device.Key, uint64, bool) {
	b, err := h.memory.layout().find(addr, size)
	if err != nil {
		return device.Key{}, 0, false
	}
	return b.served, addr - b.addr, true
}

func (h *host) Notified(n tcpproto.Notification) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	size := len(n.Name) + len(n.Message)
	if len(h.queued) == maxQueued || h.bytes+size > maxQueuedBytes {
		return fmt.Errorf("%d notifications are waiting for get_notifies", len(h.queued))
	}
	h.queued, h.bytes = append(h.queued, n), h.bytes+size
	return nil
}

func (h *host) takeNotifications() []tcpproto.Notification {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.queued
	h.queued, h.bytes = nil, 0
	return all
}
