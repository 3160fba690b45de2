package rma

import (
	"fmt"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// outboxes holds the GPU staging buffers of one end of a peer lane: its own, and its mappings of the other end's.
type outboxes struct {
	own    []outbox // indexed by the outbox's id
	theirs map[importedOutbox]*gpu.Memory
}

// outbox is a staging buffer on a GPU, which its owner writes and the other process reads.
type outbox struct {
	*gpu.Memory
	gpu *gpu.Device
}

// importedOutbox identifies a mapping of one of the other end's outboxes.
type importedOutbox struct {
	id  uint8
	gpu *gpu.Device // the local GPU that has mapped it
}

// halfOf returns half 0 or 1 of an outbox.
func halfOf(box *gpu.Memory, half uint8) []byte {
	return box.Bytes[int(half)*outboxBytes:][:outboxBytes]
}

// on returns the id of the outbox on GPU d, and creates the outbox if necessary.
func (x *outboxes) on(d *gpu.Device) (id uint8, err error) {
	for i := range x.own {
		if x.own[i].gpu == d {
			return uint8(i), nil
		}
	}
	m, err := d.Create(2 * outboxBytes)
	if err != nil {
		return 0, err
	}
	if _, err := m.FD(); err != nil {
		m.Close()
		return 0, fmt.Errorf("%v cannot share memory with other processes: %w", d, err)
	}
	x.own = append(x.own, outbox{m, d})
	return uint8(len(x.own) - 1), nil
}

// file returns the descriptor of an outbox. The outbox still owns it.
func (x *outboxes) file(id uint8) int {
	fd, _ := x.own[id].FD() // cannot fail, because outboxes.on has already created the descriptor
	return fd
}

// adopt maps an outbox of the other end.
func (x *outboxes) adopt(name importedOutbox, fd int) (*gpu.Memory, error) {
	m, err := name.gpu.Import(fd, 2*outboxBytes)
	if err != nil {
		return nil, err
	}
	if x.theirs == nil {
		x.theirs = map[importedOutbox]*gpu.Memory{}
	}
	x.theirs[name] = m
	return m, nil
}

func (x *outboxes) free() {
	for _, o := range x.own {
		o.Close()
	}
	for _, m := range x.theirs {
		m.Close()
	}
}
