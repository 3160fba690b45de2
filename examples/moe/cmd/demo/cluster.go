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

// cluster supervises the worker processes. It replaces a worker that is killed before the end of the run, whether by the demo or from
// outside.
type cluster struct {
	o     options
	w     *watcher
	pool  *pool.Pool
	ctx   context.Context // canceled with the demo's context, or by the first unrecoverable error, which is then its cause
	stop  context.CancelCauseFunc
	tasks sync.WaitGroup

	// The watcher's lock guards these fields.
	kills   []*kill
	rejoins []rejoin
	ending  bool // the ranks have been told to exit, so none is replaced any more
}

// errClosed is the cause with which close cancels the cluster's context.
var errClosed = errors.New("the run is over")

func startCluster(ctx context.Context, o options, j job, env []string, w *watcher) (_ *cluster, err error) {
	c := &cluster{o: o, w: w}
	c.ctx, c.stop = context.WithCancelCause(ctx)
	c.pool, err = pool.New(c.ctx, pool.Config{Ranks: o.ranks, Links: o.links, Env: env, Job: j, OnLine: c.onLine, OnLog: c.onLog, OnExit: c.onExit})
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

// close kills all workers, and waits until they and the cluster's goroutines have ended.
func (c *cluster) close() {
	c.stop(errClosed)
	c.pool.Close()
	c.tasks.Wait()
}

// onLine passes a JSON line from a rank's stdout to the watcher. It ignores a line that does not parse.
func (c *cluster) onLine(line []byte) {
	var e serve.Event
	if json.Unmarshal(line, &e) == nil {
		c.w.event(e)
	}
}

// onLog shows a line of a rank's stderr on the screen.
func (c *cluster) onLog(line string) { c.w.say(plain, "%s", line) }

// start starts a process for a rank that has none running.
func (c *cluster) start(rank int) (p *process, err error) {
	c.w.mu.Lock() // holds back the new process's events until it is recorded in procs
	defer c.w.mu.Unlock()
	p = &process{tries: c.w.procs[rank].tries, started: time.Now()}
	if p.pid, err = c.pool.Start(rank); err == nil {
		c.w.procs[rank] = p
	}
	return p, err
}

// onExit handles the exit of a worker: it records a kill, and either starts a replacement or stops the run with an error.
func (c *cluster) onExit(e launch.Event) {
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
		k.Signal, k.Served, k.lastEpoch, k.down = launch.SignalName(e.Signal), p.serves(), p.last, w.down()
		c.kills = append(c.kills, k)
	}
	if !p.serves() {
		p.tries++
	}
	switch {
	case c.ending && k != nil: // all prompts are answered, so no replacement is needed
	// An exit without a signal is an error. The exception is a rank that has not served yet when another is killed: a kill during startup
	// can make its Join fail.
	case c.ending || k == nil && (p.serves() || len(c.kills) == 0):
		c.stop(fmt.Errorf("%w, before it finished its work; ranks that were down at the time: %v", how, w.down()))
	case w.allMembersGone():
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

// until waits until cond, a condition on the ranks' events, is true. It returns an error if the run is stopped first.
func (c *cluster) until(what string, cond func() bool) error { return c.w.until(c.ctx, what, cond) }

// finish waits until all prompts are answered and all ranks serve. It then tells the ranks to exit, and waits until they have.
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

// watchdog stops the run if no rank has reported anything for --patience, and warns after a quarter of that time. No other timeout limits
// the waits for the ranks. It counts ticks, so time in which the demo itself was stopped, or blocked on its output, does not count.
func (c *cluster) watchdog() {
	const beats = 80
	t := time.NewTicker(c.o.patience / beats)
	defer t.Stop()
	quiet, seen := 0, c.w.changedChan()
	for {
		select {
		case <-t.C:
		case <-c.ctx.Done():
			return
		}
		quiet++
		if now := c.w.changedChan(); now != seen {
			quiet, seen = 0, now
		}
		switch quiet {
		case beats / 4:
			c.w.say(bad, "%v", c.w.stallError(c.o.patience/4))
		case beats:
			c.stop(c.w.stallError(c.o.patience))
			return
		}
	}
}
