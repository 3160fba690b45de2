package gpu

import (
	"errors"
	"sync/atomic"
)

// Export is what a peer needs to import a Memory. Its descriptors belong to the Memory, and Close closes them.
type Export struct {
	ID uint64 // no other Memory of this process has it
	FD int    // for Import

	// Lifeline is a pipe that reaches its end when the Memory is closed or this process ends. A mapping keeps the memory allocated,
	// so that is when importers should drop theirs.
	Lifeline int
}

var lastExport atomic.Uint64

// Export prepares the memory for other processes.
func (m *Memory) Export() (Export, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed || !m.Shareable() {
		return Export{}, errors.New("this GPU memory cannot be exported by descriptor")
	}
	if m.export.ID != 0 {
		return m.export, nil
	}
	r, err := m.Device.call(opExport, nil, m.handle)
	if err != nil {
		return Export{}, err
	}
	fd := int(r.v[0])
	keepFromChildren(fd)
	pipe, err := newPipe()
	if err != nil {
		closeFD(fd)
		return Export{}, err
	}
	m.export, m.alive = Export{ID: lastExport.Add(1), FD: fd, Lifeline: pipe[0]}, pipe[1]
	return m.export, nil
}

// FD returns the descriptor of Export.
func (m *Memory) FD() (int, error) {
	x, err := m.Export()
	if err != nil {
		return -1, err
	}
	return x.FD, nil
}

func (m *Memory) closeExport() {
	if m.export.ID != 0 {
		closeFD(m.export.FD)
		closeFD(m.export.Lifeline)
		closeFD(m.alive)
	}
}

// View is a hold on a mapping of a peer's GPU memory, from which the holder queues copies itself.
type View interface {
	// Release ends the hold once the copies of so many bytes have run, and reports whether the memory's key was valid until now. If that
	// is not known, a read with the same key tells: a key that is valid has never been revoked.
	Release(bytes int) (valid bool)
}
