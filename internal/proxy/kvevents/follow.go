package kvevents

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// maxSilence is how long a master may send nothing, as long as it has not sent a heartbeat. Mooncake's master sends no heartbeats.
const maxSilence = 10 * time.Minute

// StoreSink receives the events of a store subscription. All calls come from one goroutine.
type StoreSink interface {
	// Reset is called when the events so far no longer describe the pool.
	Reset()
	// Apply receives the events of a batch that are about KV blocks, and the number of other events in the batch.
	Apply(events []prefix.PoolEvent, others int)
	// Complete is called when the events since Reset have covered the whole pool. That never happens with Mooncake's own master.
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
