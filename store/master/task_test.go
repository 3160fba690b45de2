package master

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTaskEndsOnlyWithoutProgress(t *testing.T) {
	x := &task{advanced: make(chan struct{}, 1), done: make(chan struct{})}
	x.cancel = func() {
		x.err = context.Canceled
		close(x.done)
	}
	for range 3 {
		x.advanced <- struct{}{}
		a, err := x.await(time.Now())
		require.NoError(t, err)
		require.True(t, a.Running)
	}
	_, err := x.await(time.Now())
	require.ErrorIs(t, err, context.Canceled)
}
