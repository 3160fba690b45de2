package store

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/internal/raw"
)

// MountFile contributes a DAX device such as /dev/dax0.0, which is how Linux presents CXL memory, or a plain file in its place. It uses the
// first size bytes, or all if size is 0. The first 2 MiB are reserved for a record of the owner. If another process owns the device, the
// error is ErrOwned.
//
// The contents of a DAX device are overwritten. A plain file must be blank, or have been used by MountFile before. This has not been tested
// on CXL hardware.
func (c *Client) MountFile(ctx context.Context, path string, size int64) (*Segment, error) {
	if size < 0 {
		return nil, fmt.Errorf("store: %w: %d bytes of memory", ErrInvalid, size)
	}
	device, err := raw.Open(path, raw.Options{Kind: raw.Memory, Bytes: size, TakeOver: c.cfg.TakeOver})
	if err != nil {
		return nil, fmt.Errorf("store: cannot use %s as memory: %w", path, err)
	}
	s, err := c.mountMemory(ctx, device.Memory(), func() { _ = device.Close() })
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	go func() {
		defer bug.Caught()
		select {
		case <-device.Lost():
			c.cfg.Log.Error("withdrawing memory from the store", "file", path, "reason", device.Check())
			_ = s.Unmount()
		case <-device.Closed():
		}
	}()
	return s, nil
}
