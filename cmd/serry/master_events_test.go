package main

import (
	"context"
	"io"
	"maps"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// poolCopy is the blocks that a master's events have announced.
type poolCopy struct {
	mu       sync.Mutex
	blocks   map[uint64]bool
	complete bool
	resets   int
}

func (c *poolCopy) locked(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *poolCopy) Reset() {
	c.locked(func() { c.blocks, c.complete, c.resets = map[uint64]bool{}, false, c.resets+1 })
}
func (c *poolCopy) Complete()    { c.locked(func() { c.complete = true }) }
func (c *poolCopy) Gap()         {}
func (c *poolCopy) Failed(error) {}

func (c *poolCopy) Apply(events []prefix.PoolEvent, _ int) {
	c.locked(func() {
		for _, e := range events {
			c.blocks[e.Hash] = true
			if !e.Stored {
				delete(c.blocks, e.Hash)
			}
		}
	})
}

func TestMasterPublishesKVEvents(t *testing.T) {
	p, events := &testPool{t: t}, freePort(t)
	flags := args("--listen", freePort(t), "--dir", t.TempDir(), "--kv-events", "tcp://"+events)
	p.startMaster(flags)
	require.Equal(t, "tcp://"+events, p.Events)
	owner, _ := p.serve("--memory 16MiB")
	key := func(digit string) string { return "m@tp_rank:0@" + strings.Repeat("0", 63) + digit }
	p.store(0, "value", "put", key("1"), "-")

	ctx, cancel := context.WithCancel(t.Context())
	var following sync.WaitGroup
	defer following.Wait()
	defer cancel()
	c := &poolCopy{blocks: map[uint64]bool{}}
	following.Go(func() { kvevents.FollowStore(ctx, []string{events}, c) })
	holds := func(resets int, want map[uint64]bool) {
		t.Helper()
		require.Eventually(t, func() (ok bool) {
			c.locked(func() { ok = c.complete && c.resets >= resets && maps.Equal(want, c.blocks) })
			return ok
		}, time.Minute, time.Millisecond)
	}
	holds(0, map[uint64]bool{1: true})
	p.store(0, "value", "put", key("2"), "-")
	p.store(0, "", "rm", key("1"))
	holds(0, map[uint64]bool{2: true})
	for route, want := range map[string]string{"kv_events/status": `"enabled":true`, "metrics": "serry_store_kv_event_subscribers 1"} {
		response, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Get(p.HTTP + route)
		require.NoError(t, err)
		body, _ := io.ReadAll(response.Body)
		_ = response.Body.Close()
		require.Contains(t, string(body), want)
	}

	p.stop(p.master, p.output)
	p.startMaster(flags)
	holds(1, map[uint64]bool{2: true})
	require.NoError(t, owner.Process.Kill())
	holds(1, nil)
	p.stop(p.master, p.output)
}

func TestSplitEndpoint(t *testing.T) {
	for text, want := range map[string]string{
		"5557": "127.0.0.1 5557", " tcp://*:5557 ": "0.0.0.0 5557", ":0": "0.0.0.0 0", "TCP://[::1]:5557/": "::1 5557", "master:5557": "master 5557",
		"master": "", "ipc:///tmp/events": "", "http://master:5557": "", "master:70000": "", "tcp://*:*": "",
	} {
		host, port, ok := splitEndpoint(text)
		require.Equal(t, want != "", ok, text)
		if ok {
			require.Equal(t, want, host+" "+port)
		}
	}
}
