package mover

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

// These limit one call to an owner. The byte limit counts whole stripes, because the owner may have to read all of each.
const (
	maxCheckRanges = 1 << 14
	maxCheckBytes  = 64 << 20
)

// Check asks an owner to verify the ranges of a partial read from one replica in memory.
type Check struct {
	protocol.RangeCheck // Sum is the result
	Target              *Target
	Tag                 int // the caller's number for the stripe
	Err                 error
}

// RunChecks asks the owners to verify ranges and return their checksums. It calls the function meanwhile in parallel, and returns when that
// and all checks have ended.
func RunChecks(ctx context.Context, checks []Check, timeout time.Duration, meanwhile func()) {
	slices.SortFunc(checks, func(a, b Check) int { return int(a.Target.Number) - int(b.Target.Number) })
	var running sync.WaitGroup
	for len(checks) > 0 {
		n := 1
		for n < len(checks) && checks[n].Target == checks[0].Target {
			n++
		}
		ofTarget := checks[:n]
		checks = checks[n:]
		running.Go(func() {
			defer bug.Caught()
			ofTarget[0].Target.check(ctx, ofTarget, timeout)
		})
	}
	meanwhile()
	running.Wait()
}

// check runs the checks of one target, in as many calls as they need.
func (t *Target) check(ctx context.Context, checks []Check, timeout time.Duration) {
	var parts []protocol.RangeCheck
	var of []*Check // for each part, the check that it belongs to
	var err error
	ranges, bytes := 0, 0
	call := func() {
		if err == nil {
			limited, cancel := whileAlive(ctx, timeout, func(context.Context) bool { return t.delivers() })
			err = explain(limited, t.stager.Check(limited, t.id, parts))
			cancel()
		}
		for i := range parts {
			of[i].add(&parts[i], err)
		}
		parts, of, ranges, bytes = parts[:0], of[:0], 0, 0
	}
	for i := range checks {
		for some := range slices.Chunk(checks[i].Ranges, maxCheckRanges) {
			if ranges+len(some) > maxCheckRanges || bytes >= maxCheckBytes {
				call()
			}
			part := checks[i].RangeCheck
			part.Ranges = some
			parts, of, ranges, bytes = append(parts, part), append(of, &checks[i]), ranges+len(some), bytes+int(part.Length)
		}
	}
	call()
}

// add merges the result for the next part of c's ranges into c.
func (c *Check) add(part *protocol.RangeCheck, err error) {
	var bytes uint64
	for _, r := range part.Ranges {
		bytes += uint64(r.Length)
	}
	if c.Sum != 0 {
		c.Sum = shift(c.Sum, bytes)
	}
	c.Sum ^= part.Sum
	if err != nil {
		c.Err = err
	} else if part.Status != protocol.OK {
		c.Err = protocol.ErrCorrupt
	}
}

func (r *remoteStager) Check(ctx context.Context, segment protocol.ID, checks []protocol.RangeCheck) error {
	var e codec.Encoder
	protocol.EncodeRangeChecks(&e, segment, checks)
	response, err := r.call(ctx, protocol.MethodCheck, e)
	if err != nil {
		return err
	}
	d := codec.Decoder{Rest: response}
	for i := range checks {
		checks[i].Status, checks[i].Sum = protocol.Status(d.U8()), d.U32()
	}
	if !d.Complete() {
		return errors.New("the owner has sent a malformed answer")
	}
	return nil
}
