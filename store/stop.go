package store

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

// masterWait is how long an owner that can save its memory to a disk waits for a master that may be restarting.
const masterWait = 3 * time.Second

var errMasterGone = fmt.Errorf("%w: the objects in memory go to this owner's disks instead", ErrUnavailable)

// DrainMemory drains all of the client's memory, as every command that serves as an owner does before Close. Give
// ctx a deadline, so that it waits for a replacement as Segment.Drain describes. A client with a disk gives up after
// 3 s without a master, with ErrUnavailable, because Close then saves the objects to that disk.
func (c *Client) DrainMemory(ctx context.Context) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		defer bug.Caught()
		c.cancelWithoutMaster(ctx, cancel)
	}()
	for _, s := range c.Segments() {
		if !s.Disk() {
			err = errors.Join(err, s.Drain(ctx))
		}
	}
	if err != nil && context.Cause(ctx) == errMasterGone {
		return errMasterGone
	}
	return err
}

// cancelWithoutMaster ends ctx when a client with a disk has had no master for masterWait.
func (c *Client) cancelWithoutMaster(ctx context.Context, cancel context.CancelCauseFunc) {
	for seen := time.Now(); ctx.Err() == nil; {
		if c.Connected() {
			seen = time.Now()
		} else if time.Since(seen) > masterWait && slices.ContainsFunc(c.Segments(), (*Segment).Disk) {
			cancel(errMasterGone)
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
}
