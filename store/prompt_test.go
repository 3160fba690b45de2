package store_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
)

func TestNamePrompt(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	var c *store.Client
	for i := range 4 {
		c = open(t, store.Config{Master: p.master.Addr(), Name: fmt.Sprint("owner-", i), Memory: mib})
	}
	put(t, c, name(0), kib, plain)
	for i := 1; i < 16; i++ {
		items := []store.Item{{Key: name(i - 1)}, {Key: name(i)}}
		require.NoError(t, c.NamePrompt(ctx, items))
		put(t, c, name(i), kib, plain)
		require.Equal(t, places(t, c, name(0)), places(t, c, name(i)))
	}
	counters := p.master.Status().Counters
	require.Zero(t, counters.ExistsHits+counters.ExistsMisses)
	require.ErrorIs(t, c.NamePrompt(ctx, []store.Item{{Key: ""}}), store.ErrInvalid)
}
