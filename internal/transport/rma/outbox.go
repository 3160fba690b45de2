package rma

import (
	"fmt"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// outboxes are the staging memory of one end of a peer lane: its own, and its mappings of the other end's.
type outboxes struct {
	own    []outbox // the index names one
	theirs map[importedOutbox]*gpu.Memory
}

type outbox struct {
	*gpu.Memory
	gpu *gpu.Device
}

type importedOutbox struct {
	id  uint8
	gpu *gpu.Device // that has it mapped
}

// halfOf returns half 0 or 1 of an outbox.
func halfOf(box *gpu.Memory, half uint8) []byte {
	return box.Bytes[int(half)*outboxBytes:][:outboxBytes]
}

// on returns the outbox on a GPU, and makes it if there is none.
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

// file returns the descriptor of an outbox, which keeps it.
func (x *outboxes) file(id uint8) int {
	fd, _ := x.own[id].FD() // on has made it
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
