package gpu

import (
	"errors"
	"sync/atomic"
)

// Export is what a peer needs to import a Memory. The Memory owns the descriptors, and Memory.Close closes them.
type Export struct {
	ID uint64 // unique among the Memories of this process
	FD int    // the descriptor to pass to Import

	// Lifeline is the read end of a pipe that reports EOF when the Memory is closed or this process ends. Importers should then drop their
	// mappings, which would otherwise keep the memory allocated.
	Lifeline int
}

var lastExport atomic.Uint64

// Export returns the descriptors with which other processes can import the memory. It creates them on the first call.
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
	m.export, m.lifelineWriter = Export{ID: lastExport.Add(1), FD: fd, Lifeline: pipe[0]}, pipe[1]
	return m.export, nil
}

// FD exports the memory, and returns the descriptor to pass to Import.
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
		closeFD(m.lifelineWriter)
	}
}

// View is a reference to a mapping of a peer's GPU memory. It keeps the mapping alive while its holder queues copies from it directly.
type View interface {
	// Release drops the reference. The holder calls it after its copies have run, with the number of bytes that they moved. It reports
	// whether the memory's key is known to have stayed valid. If not, the holder can find out by a read with the same key, because a
	// revoked key never becomes valid again.
	Release(bytes int) (valid bool)
}
