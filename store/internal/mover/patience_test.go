package mover

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

// crowded is an owner whose buffers are all held by slow readers. Its Stage ends with errWaited
// once the reader has asked twice whether to go on waiting.
type crowded struct {
	Stager
	asked chan struct{}
}

var errWaited = errors.New("the reader has waited")

func (c crowded) Keep(context.Context, uint64) bool {
	c.asked <- struct{}{}
	return true
}

func (c crowded) Stage(ctx context.Context, _ protocol.StageRequest) (protocol.Staged, error) {
	for range 2 {
		select {
		case <-c.asked:
		case <-ctx.Done():
			return protocol.Staged{}, ctx.Err()
		}
	}
	return protocol.Staged{}, errWaited
}

func TestSlowReadersDoNotPreventAFailover(t *testing.T) {
	read := func(lastReplica bool, limit time.Duration) error {
		target := &Target{Disk: true, stager: crowded{asked: make(chan struct{}, 64)}, extend: new(congestion).extend}
		return target.move(t.Context(), []*Span{{Patient: lastReplica}}, make([]transfer.Request, 1), limit)
	}
	require.ErrorIs(t, read(false, askEvery), transfer.ErrTimeout)
	require.ErrorIs(t, read(true, time.Minute), errWaited)
}
