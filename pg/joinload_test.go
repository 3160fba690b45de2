package pg

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/pg/internal/experts"
)

func TestLoadingPostponesTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		pre := preload{loaded: experts.Share{}, wanted: experts.Share{"a": {1}, "b": {2}}}
		require.NoError(t, pre.load(&Config{LoadExperts: func(string, []int) error {
			time.Sleep(time.Hour)
			return nil
		}}))
		later, stop := postpone(ctx, pre.spent)
		defer stop()
		<-later.Done()
		require.Equal(t, 2*time.Hour+time.Minute, time.Since(begin))

		ctx, cancel = context.WithTimeout(t.Context(), time.Minute)
		later, stop = postpone(ctx, pre.spent)
		defer stop()
		cancel()
		<-later.Done()
		require.ErrorIs(t, later.Err(), context.Canceled)
	})
}
