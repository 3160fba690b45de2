// Package gpucopy copies lists of ranges to, from and between GPUs, and waits once for each list. Streams and pinned buffers come
// from pools of the process, so a steady state makes no driver call but the copies and one event.
package gpucopy

import (
	"cmp"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/gpu"
)

// hangTime is when a GPU that has not finished a copy counts as hung.
const hangTime = time.Minute

// Copier is a list of copies that are under way. The zero value is ready. It is for one goroutine at a time, and holds nothing
// after Wait.
type Copier struct {
	busy []*stream
	err  error
}

// Copy starts to copy len(src) bytes. d is the GPU that holds one of the two sides, or nil if both are host memory. Copies are
// not ordered between GPUs.
func (c *Copier) Copy(d *gpu.Device, dst, src []byte) {
	if d == nil {
		copy(dst, src)
	} else if s := c.streamOf(d); s != nil {
		c.err = s.Copy(dst[:len(src)], src)
	}
}

// Zero starts to clear memory of a GPU.
func (c *Copier) Zero(d *gpu.Device, b []byte) {
	if s := c.streamOf(d); s != nil {
		c.err = s.Zero(b)
	}
}

// Wait returns when all copies have ended, with the first error. Every stream may then use their destinations.
func (c *Copier) Wait() error {
	err := c.err
	for i, s := range c.busy {
		failure := s.finish()
		if err = cmp.Or(err, failure); failure == nil {
			streams.put(s)
		} else {
			s.close()
		}
		c.busy[i] = nil
	}
	c.busy, c.err = c.busy[:0], nil
	return err
}

// streamOf returns nil after an error.
func (c *Copier) streamOf(d *gpu.Device) *stream {
	if c.err != nil {
		return nil
	}
	for _, s := range c.busy {
		if s.device == d {
			return s
		}
	}
	s, err := streams.get(d)
	if c.err = err; err != nil {
		return nil
	}
	c.busy = append(c.busy, s)
	return s
}

type stream struct {
	gpu.Stream
	device *gpu.Device
	event  *gpu.Event
}

func (s *stream) finish() error {
	if err := s.Record(s.event); err != nil {
		return err
	}
	for wait := (gpu.Backoff{}); ; wait.Pause() {
		waited := wait.Elapsed() // before the query: the process may be stopped in between
		if done, err := s.event.Done(); done || err != nil {
			return err
		}
		if waited > hangTime {
			return fmt.Errorf("%v has not finished a copy in %v, and may still perform it; restart this process", s.device, hangTime)
		}
	}
}

func (s *stream) close() {
	s.event.Close()
	s.Close()
}

var streams streamPool

type streamPool struct {
	mu   sync.Mutex
	idle map[*gpu.Device][]*stream
}

func (p *streamPool) get(d *gpu.Device) (_ *stream, err error) {
	p.mu.Lock()
	if list := p.idle[d]; len(list) > 0 {
		defer p.mu.Unlock()
		p.idle[d] = list[:len(list)-1]
		return list[len(list)-1], nil
	}
	p.mu.Unlock()
	s := &stream{device: d}
	if s.Stream, err = d.NewStream(); err != nil {
		return nil, err
	}
	if s.event, err = d.NewEvent(); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

func (p *streamPool) put(s *stream) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.idle == nil {
		p.idle = map[*gpu.Device][]*stream{}
	}
	p.idle[s.device] = append(p.idle[s.device], s)
}
