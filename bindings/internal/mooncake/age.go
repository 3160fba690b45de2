package mooncake

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/transfer"
)

// ageSamples is how often checkAge asks before it gives a peer the benefit of the doubt.
const ageSamples = 3

var errReplaced = errors.New("the peer has restarted, or has registered the memory, since this call began")

// checkAge fails if the peer's engine, or a region of the requests, is younger than the call. Its
// memory then belongs to somebody other than the caller has meant.
//
// The peer measures the age at an unknown moment of a round trip. If that never decides, the region
// was registered before any message of this call could have reached the peer.
func checkAge(call *Pending, p *transfer.Peer, requests []transfer.Request) error {
	used := map[transfer.Key]bool{}
	for i := range requests {
		used[requests[i].Key] = true
	}
	keys := slices.Collect(maps.Keys(used))
	ctx, cancel := context.WithDeadline(call.ctx, call.deadline)
	defer cancel()
	for range ageSamples {
		asked := time.Since(call.began)
		age, err := engineport.Age(ctx, p, keys)
		switch {
		case err != nil:
			return err
		case age < asked:
			return errReplaced
		case age >= time.Since(call.began):
			return nil
		}
	}
	return nil
}
