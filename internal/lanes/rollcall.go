package lanes

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/rendezvous"
)

// rollCall returns the invited ranks that have come to the store in time, and a new name for their world. The first
// rank to stop waiting decides who they are.
func rollCall(ctx context.Context, i Invitation, self uint8) (name string, came uint8, err error) {
	for round := 0; name == "" || came != 0; round++ {
		name = fmt.Sprintf("lanes/%x/%d", i.Ranks, round)
		if came, err = peek(ctx, i.Store, name+"/came"); err != nil {
			return "", 0, err
		}
	}
	if err := i.Store.Set(ctx, arrival(name, self), []byte{self}); err != nil {
		return "", 0, err
	}
	for deadline := time.Now().Add(i.Timeout); ; time.Sleep(pollEvery) {
		came, err = peek(ctx, i.Store, name+"/came")
		if came != 0 || err != nil {
			return name, came, err
		}
		if came, err = arrivals(ctx, i, name); err != nil {
			return "", 0, err
		}
		if came == i.Ranks || time.Now().After(deadline) {
			decided, err := i.Store.CompareAndSet(ctx, name+"/came", nil, []byte{came})
			return name, ranksIn(decided), err
		}
	}
}

func arrival(name string, rank uint8) string { return fmt.Sprintf("%s/%x", name, rank) }

func arrivals(ctx context.Context, i Invitation, name string) (came uint8, err error) {
	for rank := range kernels.LaneRanks {
		if bit := uint8(1) << rank; i.Ranks&bit != 0 {
			there, err := peek(ctx, i.Store, arrival(name, bit))
			if err != nil {
				return 0, err
			}
			came |= there
		}
	}
	return came, ctx.Err()
}

// peek returns the ranks that a key has, or 0 if it is not set. It does not wait.
func peek(ctx context.Context, s rendezvous.Store, key string) (uint8, error) {
	never := []byte("no ranks")
	value, err := s.CompareAndSet(ctx, key, never, never)
	return ranksIn(value), err
}

func ranksIn(value []byte) uint8 {
	if len(value) != 1 {
		return 0
	}
	return value[0]
}
