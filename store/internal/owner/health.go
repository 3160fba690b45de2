package owner

import (
	"errors"
	"sync"
	"time"

	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
)

// healthLogPeriod is how often the log repeats that a disk fails.
const healthLogPeriod = time.Minute

// health tracks the faults of an owner's disks, including disks that it could not open. It reports them on the memory tier's connection,
// which stays open when a disk is withdrawn.
type health struct {
	owner *Owner

	mu     sync.Mutex
	byPath map[string]*diskHealth
}

// diskHealth is the health of one disk, and the time at which its failure was last logged.
type diskHealth struct {
	protocol.DiskHealth
	logged time.Time
}

// ReportUnusable shows in the pool's status that a disk is left out, and why.
func (o *Owner) ReportUnusable(path string, why error) {
	o.health.change(path, func(h *diskHealth) { h.Problem = why.Error() })
}

// noteWrite records the result of a write. A disk counts as failing from an I/O error until a write succeeds.
func (x *health) noteWrite(path string, err error) {
	switch {
	case err == nil:
		x.clear(path)
	case errors.Is(err, disk.ErrIO):
		x.change(path, func(h *diskHealth) {
			h.Problem, h.Errors = err.Error(), h.Errors+1
			if time.Since(h.logged) > healthLogPeriod {
				h.logged = time.Now()
				x.owner.cfg.Log.Error("a disk of the store fails its writes; check or replace it", "disk", path, "errors", h.Errors, "reason", err)
			}
		})
	}
}

func (x *health) noteRead(path string, err error) {
	if errors.Is(err, disk.ErrIO) {
		x.change(path, func(h *diskHealth) { h.Errors++ })
	}
}

// clear records that a disk works.
func (x *health) clear(path string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if h := x.byPath[path]; h != nil && h.Problem != "" {
		h.Problem = ""
		x.send(h)
	}
}

func (x *health) change(path string, fn func(*diskHealth)) {
	x.owner.memory.need()
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.byPath[path] == nil {
		x.byPath[path] = &diskHealth{DiskHealth: protocol.DiskHealth{Path: path}}
	}
	fn(x.byPath[path])
	x.send(x.byPath[path])
}

// sendAll reports the health of all disks to a new master.
func (x *health) sendAll() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, h := range x.byPath {
		x.send(h)
	}
}

func (x *health) send(h *diskHealth) {
	if a := x.owner.memory.attached.Load(); a != nil && a.session.Supports(protocol.MinorDisks) {
		a.send(protocol.Message{Op: protocol.Faulty, Disk: h.DiskHealth})
		a.out.Flush()
	}
}
