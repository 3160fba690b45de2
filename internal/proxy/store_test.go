package proxy

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/storeport"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

type emptyPool struct{}

func (emptyPool) Scan() (bool, error) { return true, nil }
func (emptyPool) Close()              {}

func TestStoreEventsDecideWhatIsFetched(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	observers := make(chan storeport.Observer, 16)
	master := &kvevents.Server{Backlog: kvevents.MinBacklog, Log: slog.New(slog.DiscardHandler), Open: func(o storeport.Observer) (storeport.Watch, error) {
		observers <- o
		return emptyPool{}, nil
	}}
	ctx, stop := context.WithCancel(t.Context())
	go master.Serve(ctx, l)
	defer stop()
	configure, announce := publisher(t)
	r := start(t, func(c *Config) {
		configure(c)
		c.StoreEvents, c.Policy.Fetch, c.Policy.StoreTokens, c.Policy.Routing = []string{l.Addr().String()}, true, 1<<20, policy.Paper
	}, P, D)
	shows := func(metric string) {
		r.until(func() bool { return strings.Contains(r.get("/metrics").Raw, "\nserry_proxy_"+metric+"\n") })
	}
	observe := <-observers
	block := storeport.Change{Tenant: []byte("default"), Key: []byte("m@tp_rank:0@pcp0@dcp0@pp_rank:0@group:0@" + strings.Repeat("0", 63) + "1")}
	observe(block)
	shows(`store_events_total{outcome="applied"} 1`)
	shows("store_index_exact 0")
	tokens := []int32(strings.Repeat("a is a long story. ", 200))[:3200]
	announce(r, tokens)
	shows("store_tokens 3200")
	shows("store_index_exact 1")

	// fetched routes the prompt after the engine has evicted it. The routing history then has it.
	fetched := func() int {
		f := r.proxy.fleet
		f.mu.Lock()
		defer f.mu.Unlock()
		f.engines[0].ranks[0].instance.Index.Reset(true)
		d, ticket := f.scheduler.Route(f.now(), &policy.Request{Prompt: prefix.Hash(prefix.Root("", ""), tokens, nil), Tokens: 3800})
		f.scheduler.Prefilled(f.now(), ticket, false)
		f.scheduler.Finish(f.now(), ticket, 0)
		return d.Prefill.Fetched
	}
	require.Equal(t, 3200, fetched(), "this proxy has never routed it")
	block.Kind = storeport.Removed
	observe(block)
	shows("store_tokens 0")
	require.Zero(t, fetched(), "the estimate has it, but the store does not")
	stop()
	shows("store_index_exact 0")
	require.Equal(t, 3200, fetched(), "without events, the estimate counts")
}
