package kvevents

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// maxSilence is how long a master may send nothing, until it has shown that it sends heartbeats. Mooncake's does not.
const maxSilence = 10 * time.Minute

// StoreSink gets what a subscription to a store learns, from one goroutine.
type StoreSink interface {
	// Reset says that the events so far no longer describe the pool.
	Reset()
	// Apply gets the events of a batch that are about KV blocks, and the number of its other ones.
	Apply(events []prefix.PoolEvent, others int)
	// Complete says that the events since Reset have covered the whole pool. Mooncake's own master never gets that far.
	Complete()
	Gap()
	Failed(err error)
}

// FollowStore follows whichever of a store's masters leads. It reconnects as needed until ctx ends.
func FollowStore(ctx context.Context, masters []string, sink StoreSink) {
	redial(ctx, masters, sink.Failed, func(address string) error {
		return fmt.Errorf("%s: %w", address, followMaster(ctx, address, sink))
	})
}

func followMaster(ctx context.Context, address string, sink StoreSink) error {
	live, err := subscribe(ctx, address)
	if err != nil {
		return err
	}
	defer live.close()
	defer sink.Reset()
	var next uint64
	for first, silence := true, maxSilence; ; first = false {
		_ = live.tcp.SetReadDeadline(time.Now().Add(silence))
		sequence, payload, err := receive(live)
		if err != nil && first {
			return fmt.Errorf("no events have come, so this master may be a standby: %w", err)
		}
		if err != nil {
			return err
		}
		events, all, err := decodeStore(payload)
		if err != nil {
			return err
		}
		if !first && sequence != next {
			sink.Gap()
			sink.Reset()
		}
		next = sequence + 1
		sink.Apply(events, all-len(events))
		if all == 0 {
			silence = timeout
			sink.Complete()
		}
	}
}
