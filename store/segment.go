package store

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/owner"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/raw"
	"github.com/serry-project/serry/store/internal/session"
)

// Segment is memory or a disk that a client contributes.
type Segment struct {
	client *Client
	id     string
	size   int64
	disk   bool
	parts  []*owner.Segment
	free   func() // releases the memory; called once nothing accesses it
}

// segments holds the mounted segments of a client.
type segments struct {
	mu   sync.Mutex
	list []*Segment
}

// remove takes s out of the list, and reports whether it was there.
func (x *segments) remove(s *Segment) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	n := len(x.list)
	x.list = slices.DeleteFunc(x.list, func(other *Segment) bool { return other == s })
	return len(x.list) < n
}

func (x *segments) free() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range x.list {
		s.free()
	}
	x.list = nil
}

// Segments returns what the client contributes, in the order of mounting.
func (c *Client) Segments() []*Segment {
	c.segments.mu.Lock()
	defer c.segments.mu.Unlock()
	return slices.Clone(c.segments.list)
}

// Allocate allocates size more bytes of memory and contributes them.
func (c *Client) Allocate(ctx context.Context, size int64) (*Segment, error) {
	s, err := c.allocate(ctx, size)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	return s, nil
}

func (c *Client) allocate(ctx context.Context, size int64) (*Segment, error) {
	memory, err := owner.Allocate(size)
	if err != nil {
		return nil, err
	}
	return c.mountMemory(ctx, memory, func() { owner.Free(memory) })
}

// Mount contributes memory that the caller owns. The caller must keep it mapped, and must not access it, until Unmount or Close has
// returned.
func (c *Client) Mount(ctx context.Context, memory []byte) (*Segment, error) {
	s, err := c.mountMemory(ctx, memory, func() {})
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	return s, nil
}

func (c *Client) mountMemory(ctx context.Context, memory []byte, free func()) (*Segment, error) {
	s := &Segment{client: c, size: int64(len(memory)), free: free}
	if len(memory) == 0 {
		return nil, fmt.Errorf("%w: there is no memory to contribute", ErrInvalid)
	}
	gpu.Probe()
	if d, _ := gpu.Locate(memory); d != nil {
		return nil, fmt.Errorf("%w: a segment must be host memory, and this is on %v", ErrInvalid, d)
	}
	for part := range slices.Chunk(memory, protocol.MaxSegment) {
		added, err := c.owner.AddMemory(part)
		if err != nil {
			_ = s.withdraw()
			return nil, err
		}
		s.parts = append(s.parts, added)
	}
	return c.mount(ctx, s)
}

// MountDisk contributes one more directory or block device. path and size are as Config.DiskDir and DiskBytes, and Config.FormatDisk
// and TakeOver apply. Each disk is a segment of its own, so one that fails or hangs does not affect the others.
// After ErrDiskFailed or ErrUnknownDisk, the pool's status shows the disk with that error.
func (c *Client) MountDisk(ctx context.Context, path string, size int64) (*Segment, error) {
	s, err := c.mountDisk(ctx, path, size)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	return s, nil
}

func (c *Client) openDisk(path string, size int64) (*disk.Volume, error) {
	switch cfg := &c.cfg; {
	case path == "" || size < 0:
		return nil, fmt.Errorf("%w: the disk %q with %d bytes; want a path, and 0 or more bytes", ErrInvalid, path, size)
	case raw.IsDevice(path):
		return disk.OpenDevice(path, size, raw.Options{Format: cfg.FormatDisk, TakeOver: cfg.TakeOver}, cfg.Log)
	case cfg.FormatDisk:
		return nil, notFormattable(path)
	}
	return disk.Open(path, size, c.cfg.Log)
}

func notFormattable(path string) error {
	return fmt.Errorf("%w: only a block device or an existing file can be formatted, and the disk is %q", ErrInvalid, path)
}

func (c *Client) mountDisk(ctx context.Context, path string, size int64) (*Segment, error) {
	absolute, err := filepath.Abs(path)
	if err != nil {
		absolute = path
	}
	s, err := c.addDisk(ctx, path, absolute, size)
	if errors.As(err, new(syscall.Errno)) && !errors.Is(err, ErrInvalid) && !errors.Is(err, ErrOwned) && !errors.Is(err, ErrUnavailable) {
		err = fmt.Errorf("%w: %w", ErrDiskFailed, err)
	}
	switch {
	case err == nil:
		c.cfg.Log.Info("contributing a disk to the store", "disk", absolute, "size", bytesize.Text(s.size))
	case errors.Is(err, ErrDiskFailed), errors.Is(err, ErrUnknownDisk):
		c.owner.ReportUnusable(absolute, err)
	}
	return s, err
}

func (c *Client) addDisk(ctx context.Context, path, absolute string, size int64) (*Segment, error) {
	volume, err := c.openDisk(path, size)
	if err != nil {
		return nil, err
	}
	part, err := c.owner.AddDisk(volume, absolute)
	if err != nil {
		return nil, err
	}
	return c.mount(ctx, &Segment{client: c, size: int64(volume.Capacity()), disk: true, parts: []*owner.Segment{part}, free: func() {}})
}

func (c *Client) mount(ctx context.Context, s *Segment) (*Segment, error) {
	c.calls.RLock()
	defer c.calls.RUnlock()
	for _, part := range s.parts {
		if err := c.owner.AwaitMount(ctx, c.deadline(ctx), part); err != nil {
			_ = s.withdraw()
			return nil, err
		}
	}
	s.id = s.parts[0].ID().String()
	c.segments.mu.Lock()
	defer c.segments.mu.Unlock()
	c.segments.list = append(c.segments.list, s)
	return s, nil
}

// ID returns a name that no other segment has.
func (s *Segment) ID() string { return s.id }

// Size returns the capacity in bytes.
func (s *Segment) Size() int64 { return s.size }

// Disk reports whether the segment is a disk.
func (s *Segment) Disk() bool { return s.disk }

// Drain stops new objects from going to the segment, and moves its objects to other memory or disks: hard pins first, then the most
// recently used. If the pool is full, Drain waits for free space for half of its timeout, 30 s at most. Then it evicts the least recently
// used objects, and logs how many. With a deadline in ctx it waits even if no other segment is left, because a replacement may join.
//
// After an error the segment accepts objects again, and the error describes what remains in it. The error is ErrNoSpace if no other segment
// could take the only replica of some object.
func (s *Segment) Drain(ctx context.Context) error {
	_, leaving := ctx.Deadline()
	a, err := s.client.queryIf(ctx, protocol.Drain, protocol.Query{Drop: partIDs(s), Leaving: leaving}, func(master *session.Session) error {
		if s.disk && !master.Supports(protocol.MinorDrains) {
			return fmt.Errorf("%w: it cannot drain a disk; upgrade it first", ErrVersion)
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("store: drain: %w", err)
	}
	if a.Evicted != "" {
		s.client.cfg.Log.Warn("the drain has evicted objects, because the pool is full", "evicted", a.Evicted)
	}
	return nil
}

func partIDs(segments ...*Segment) (ids []string) {
	for _, s := range segments {
		for _, part := range s.parts {
			ids = append(ids, part.ID().String())
		}
	}
	return ids
}

// Unmount withdraws the segment, and loses the replicas in it. When it returns, nothing accesses the memory any more. It is idempotent.
func (s *Segment) Unmount() error {
	if !s.client.segments.remove(s) {
		return nil
	}
	return s.withdraw()
}

func (s *Segment) withdraw() error {
	err := s.client.owner.Remove(s.parts...)
	s.free()
	return err
}
