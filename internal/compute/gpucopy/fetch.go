package gpucopy

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// Fetch copies memory of d to the host, after the work that is queued on a caller's stream. Unlike the driver's own copy to pageable
// memory, it gives up after limit. Nothing writes to dst after Fetch has returned.
func Fetch(d *gpu.Device, dst, src []byte, stream uintptr, limit time.Duration) error {
	staging, err := Buffer(d)
	if err != nil {
		return err
	}
	l, err := lists.get(d)
	if err != nil {
		Release(&staging)
		return err
	}
	own := l.Stream()
	l.Use(d.Stream(stream))
	for at := 0; at < len(src); at += BufferBytes {
		n, began := min(BufferBytes, len(src)-at), time.Now()
		l.Copy(staging[:n], src[at:][:n])
		l.Record(l.event)
		done, err := l.Await(l.event, began, gpu.PollSlice)
		for !done && err == nil {
			waited := time.Since(began) // read before the query, in case the process is suspended in between
			done, err = l.event.Poll(began, gpu.PollSlice)
			if !done && err == nil && waited > limit {
				err = fmt.Errorf("the work queued on %v before the call has not finished within %v: %w", d, limit, context.DeadlineExceeded)
			}
		}
		if err != nil {
			l.close()
			return err // the copy may still run, so its buffer is never used again
		}
		copy(dst[at:], staging[:n])
	}
	l.Use(own)
	lists.put(l)
	Release(&staging)
	return nil
}
