package gpucopy

import (
	"context"

	"github.com/serry-project/serry/internal/gpu"
)

// Mark stands for the work that was in a stream of the caller when it was set. The zero value stands for none.
type Mark struct{ s *stream }

// Set marks a stream of a GPU. It fails with gpu.ErrCapture while the stream is being captured. Wait or Clear must follow.
func (m *Mark) Set(d *gpu.Device, handle uintptr) (err error) {
	if capturing, err := d.Stream(handle).Capturing(); err != nil {
		return err
	} else if capturing {
		return gpu.ErrCapture
	}
	if m.s, err = streams.get(d); err != nil {
		return err
	}
	if err = d.Stream(handle).Record(m.s.event); err != nil {
		m.Clear()
	}
	return err
}

// Pending reports whether the work has yet to run, and clears the mark if not.
func (m *Mark) Pending() (bool, error) {
	if m.s == nil {
		return false, nil
	}
	done, err := m.s.event.Done()
	if done || err != nil {
		m.Clear()
	}
	return m.s != nil, err
}

// Wait returns when the work has run or ctx has ended, and clears the mark.
func (m *Mark) Wait(ctx context.Context) error {
	if m.s == nil {
		return nil
	}
	defer m.Clear()
	return m.s.event.Wait(ctx)
}

// Clear forgets the work.
func (m *Mark) Clear() {
	if m.s != nil {
		streams.put(m.s)
		m.s = nil
	}
}
