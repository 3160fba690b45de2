package lanes

import (
	"crypto/rand"
	"fmt"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// outboxes holds this rank's memory, hands it to processes of the same user, and keeps the mappings of theirs.
// Unlike those of package rma, a mapping outlasts its owner, whose last operations the survivors may still need.
type outboxes struct {
	card    Card // without its tag
	own     *gpu.Memory
	handout *handout

	mu    sync.Mutex
	peers map[[16]byte]mapping
}

type mapping struct {
	*gpu.Memory
	lifeline int // see gpu.Export
}

func (c Card) name() string      { return fmt.Sprintf("%x", c.ID) }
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
		o.handout, err = openHandout(c.name(), func() []byte { return []byte{0} }, export.FD, export.Lifeline)
	}
	if err != nil {
		o.own.Close()
		return nil, err
	}
	return o, nil
}

func (o *outboxes) addresses(m *gpu.Memory) [Count]uint64 {
	return [Count]uint64{gpu.Address(m.Bytes), gpu.Address(m.Bytes) + o.card.laneBytes()}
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
	case peer.UUID == d.UUID && !knob.EPShareGPU.Value():
		return nil, fmt.Errorf("rank %d has the same GPU, which only tests may allow, with %s=on", c.Rank, knob.EPShareGPU.Name())
	case peer.UUID != d.UUID && (!d.CanAccess(peer) || !d.HasPeerAtomics(peer)):
		return nil, fmt.Errorf("%v and %v have no peer atomics, which need NVLink", d, peer)
	}
	var m *gpu.Memory
	_, fds, err := fetch(c.name())
	if err == nil && len(fds) != 2 {
		err = fmt.Errorf("it has sent %d descriptors", len(fds))
	}
	if err == nil {
		m, err = d.ImportWritable(fds[0], len(o.own.Bytes))
	}
	if err == nil {
		o.peers[c.ID], fds = mapping{m, fds[1]}, fds[:1]
	} else {
		err = fmt.Errorf("the memory of rank %d cannot be mapped: %w", c.Rank, err)
	}
	closeAll(fds)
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
	o.handout.close()
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, m := range o.peers {
		m.close()
	}
	o.peers = nil
	o.own.Close()
}
