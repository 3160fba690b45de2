package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/pool"
	"github.com/serry-project/serry/examples/moe/serve"
	"github.com/serry-project/serry/internal/cluster/launch"
)

// cluster is the worker processes. A process that ends before it should is replaced, whoever ended it.
type cluster struct {
	o     options
	w     *watcher
	pool  *pool.Pool
	ctx   context.Context // ends with the demo's, and with the first thing that cannot be mended, which is its cause
	stop  context.CancelCauseFunc
	tasks sync.WaitGroup

	// Under the watcher's lock.
	kills   []*kill
	rejoins []rejoin
	ending  bool // the ranks may end: nobody is replaced any more
}

// errClosed is the end of a cluster's context when all is over.
var errClosed = errors.New("the run is over")

func startCluster(ctx context.Context, o options, j job, env []string, w *watcher) (_ *cluster, err error) {
	c := &cluster{o: o, w: w}
	c.ctx, c.stop = context.WithCancelCause(ctx)
	c.pool, err = pool.New(c.ctx, pool.Config{Ranks: o.ranks, Links: o.links, Env: env, Job: j, OnLine: c.event, OnLog: c.said, OnExit: c.happened})
	if err != nil {
		return nil, err
	}
	if err := c.open(); err != nil {
		c.close()
		return nil, err
	}
	return c, nil
}

// open starts the watchdog and all ranks.
func (c *cluster) open() error {
	c.tasks.Go(c.watchdog)
	for rank := range c.o.ranks {
		if _, err := c.start(rank); err != nil {
			return err
		}
	}
	return nil
}

// close ends all processes at once, and returns when they are gone.
func (c *cluster) close() {
	c.stop(errClosed)
	c.pool.Close()
	c.tasks.Wait()
}

// event takes a line of JSON that a rank printed.
func (c *cluster) event(line []byte) {
	var e serve.Event
	if json.Unmarshal(line, &e) == nil {
		c.w.event(e)
	}
}

// said takes a line of a rank's stderr.
func (c *cluster) said(line string) { c.w.say(plain, "%s", line) }

// start starts a rank that does not run.
func (c *cluster) start(rank int) (p *process, err error) {
	c.w.mu.Lock() // what it says waits for the lock
	defer c.w.mu.Unlock()
	p = &process{tries: c.w.procs[rank].tries, started: time.Now()}
	if p.pid, err = c.pool.Start(rank); err == nil {
		c.w.procs[rank] = p
	}
	return p, err
}

// happened takes the end of a process: here it is decided what that means.
func (c *cluster) happened(e launch.Event) {
	w := c.w
	w.mu.Lock()
	defer w.mu.Unlock()
	defer w.signal()
	p := w.procs[e.Rank]
	p.ended = true
	if c.ctx.Err() != nil || c.ending && e.Code == 0 {
		return
	}
	how := pool.ExitError(e)
	k := p.kill
	if e.Signal != 0 {
		if k == nil {
			k = &kill{Rank: e.Rank, AtToken: w.tokens, at: e.Time}
			p.kill = k
			w.say(bad, "%v (not by the demo) after %d %s", how, k.AtToken, w.unit)
		}
		k.Signal, k.Served, k.after, k.down = launch.SignalName(e.Signal), p.serves(), p.last, w.down()
		c.kills = append(c.kills, k)
	}
	if !p.serves() {
		p.tries++
	}
	switch {
	case c.ending && k != nil: // all was answered: nobody waits for a replacement
	case c.ending || k == nil && (p.serves() || len(c.kills) == 0): // after a kill at the founding another may end too
		c.stop(fmt.Errorf("%w, before it finished its work; ranks that were down at the time: %v", how, w.down()))
	case w.nobody():
		c.stop(fmt.Errorf("%w, and it was the last one: no rank is left to continue", how))
	case p.tries == pool.MaxAttempts:
		c.stop(pool.GaveUp(e))
	default:
		c.tasks.Go(func() {
			if err := c.replace(e.Rank, k); err != nil {
				c.stop(fmt.Errorf("replacing rank %d: %w", e.Rank, err))
			}
		})
	}
}

// until waits for something that the ranks tell, or for the reason why it will not be.
func (c *cluster) until(what string, cond func() bool) error { return c.w.until(c.ctx, what, cond) }

// finish lets the ranks end once all is answered and all of them serve, and waits for their ends.
func (c *cluster) finish() error {
	err := c.until("all answers and all replacements", func() bool {
		c.ending = len(c.w.down()) == 0 && c.w.answered()
		return c.ending
	})
	if err != nil {
		return err
	}
	if err := c.pool.Append(endCommand{}); err != nil {
		return err
	}
	return c.until("all ranks to exit", func() bool {
		for _, p := range c.w.procs {
			if !p.ended {
				return false
			}
		}
		return true
	})
}

// watchdog ends the run if nothing has happened for the demo's patience: there is no other end to its waiting for the
// ranks. It warns before. Time in which the demo itself was stopped, or could not print, does not count.
func (c *cluster) watchdog() {
	const beats = 80
	t := time.NewTicker(c.o.patience / beats)
	defer t.Stop()
	quiet, seen := 0, c.w.news()
	for {
		select {
		case <-t.C:
		case <-c.ctx.Done():
			return
		}
		quiet++
		if now := c.w.news(); now != seen {
			quiet, seen = 0, now
		}
		switch quiet {
		case beats / 4:
			c.w.say(bad, "%v", c.w.stuck(c.o.patience/4))
		case beats:
			c.stop(c.w.stuck(c.o.patience))
			return
		}
	}
}
