package launch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/rendezvous"
)

const (
	beatTime   = 2 * time.Second
	silentTime = 10 * time.Second // linger stops waiting for a node that has sent no heartbeat for this long
	storeTime  = 2 * time.Second  // the timeout for a rendezvous call that the launcher can do without
	lingerPoll = 200 * time.Millisecond
)

// nodes coordinates the launchers of several hosts, through the keys below in the rendezvous. Running ranks depend on none of it, so a
// launcher that loses the rendezvous only logs a warning.
//
//	<run>/shape      the number of nodes and of ranks per node, as set by the first launcher
//	<run>/N/claims   counts the launchers that have claimed to be node N and have not left
//	<run>/N/beat     the heartbeat counter of node N's launcher
//	<run>/N/done     1 when its ranks have ended
//	<run>/N/ended    not 0 if a rank of the latest launcher of node N has ended permanently
//	<run>/ended      counts the ranks that have ended permanently, under any launcher
//	<run>/failures   counts how often a failure has stopped all ranks (FailFast)
//	<run>/failed/K   set to stop the launchers that started while failures was K
//	run-id           the <run> of node 0, if node 0 serves the rendezvous
//	instance         a random name that changes when the server is restarted (store.go)
//
// assign.go, commands.go and rounds.go add their own keys.
//
// An external rendezvous may still hold <run>/ended and <run>/failures from an earlier run with the same id, so a launcher looks only at
// how they have changed since it started.
type nodes struct {
	store rendezvous.Store
	cfg   *Config
	log   *slog.Logger
	life  context.Context
	end   context.CancelFunc

	commands        *commands
	ended, failures atomic.Int64 // the values of <run>/ended and <run>/failures when this launcher started
}

const nodesPrefix = "serry-launch"

// runIDKey holds node 0's run id, if node 0 serves the rendezvous.
const runIDKey = nodesPrefix + "/run-id"

// adoptRunID makes this launcher use node 0's run id. The default id is node 0's address, which each launcher may spell differently.
func adoptRunID(ctx context.Context, store rendezvous.Store, cfg *Config) error {
	short, cancel := context.WithTimeout(ctx, rendezvous.OpenTimeout)
	defer cancel()
	id, err := store.Get(short, runIDKey)
	switch {
	case err != nil && short.Err() != nil && ctx.Err() == nil:
		return fmt.Errorf("the server at %s is not the launcher of node 0; for a standalone rendezvous, write tcp://%[1]s (%w)", cfg.Rendezvous, err)
	case err != nil:
		return err
	case cfg.RunID != "" && cfg.RunID != string(id):
		return fmt.Errorf("this launcher has run id %s, but node 0 has %s: use the same --run-id on all nodes", cfg.RunID, id)
	}
	cfg.RunID = string(id)
	return nil
}

// registerNode registers this launcher in the rendezvous, and checks that its settings agree with the other launchers'.
func registerNode(ctx context.Context, store rendezvous.Store, cfg *Config) (*nodes, error) {
	if !cfg.externalRendezvous() && !cfg.serves() {
		if err := adoptRunID(ctx, store, cfg); err != nil {
			return nil, err
		}
	}
	n := &nodes{store: rendezvous.Prefix(store, nodesPrefix+"/"+cfg.RunID), cfg: cfg, log: cfg.Log}
	mine := fmt.Sprintf("%d nodes with %d ranks each", cfg.Nodes, cfg.Ranks)
	if cfg.MinNodes < cfg.Nodes {
		mine = fmt.Sprintf("%d to %s", cfg.MinNodes, mine)
	}
	theirs, err := n.store.CompareAndSet(ctx, "shape", nil, []byte(mine))
	if err != nil {
		return nil, err
	}
	if string(theirs) != mine {
		return nil, fmt.Errorf("this launcher expects %s, but another expects %s: use the same --nnodes and --ranks on all nodes", mine, theirs)
	}
	if cfg.AssignNode && !cfg.serves() {
		if err := n.assign(ctx); err != nil {
			return nil, err
		}
	}
	claims, err := n.store.Add(ctx, n.key("claims"), 1)
	if err != nil {
		return nil, err
	}
	if claims > 1 && cfg.isLate() && n.isBeating(ctx) { // its ranks would replace the running ones
		_, _ = n.store.Add(ctx, n.key("claims"), -1)
		return nil, fmt.Errorf("a running launcher has --node-rank %d already: take a free one", cfg.Node)
	}
	if claims > 1 {
		n.log.Warn("another launcher has used this --node-rank; if it is still running, ranks are duplicated",
			"node", cfg.Node)
	}
	for _, key := range []string{"ended", "done"} { // this launcher restarts its predecessor's ranks
		if err := n.store.Set(ctx, n.key(key), []byte("0")); err != nil {
			return nil, err
		}
	}
	if cfg.externalRendezvous() {
		for key, base := range map[string]*atomic.Int64{"ended": &n.ended, "failures": &n.failures} {
			count, err := n.store.Add(ctx, key, 0)
			if err != nil {
				return nil, err
			}
			base.Store(count)
		}
	}
	n.commands = newCommands(n.store, cfg)
	if err := n.commands.exchange(ctx); err != nil {
		return nil, err
	}
	if cfg.serves() { // last, because the other launchers wait for it
		if err := store.Set(ctx, runIDKey, []byte(cfg.RunID)); err != nil {
			return nil, err
		}
	}
	n.life, n.end = context.WithCancel(context.Background())
	return n, nil
}

// isBeating reports whether another launcher sends heartbeats for this node.
func (n *nodes) isBeating(ctx context.Context) bool {
	before, err := n.store.Add(ctx, n.key("beat"), 0)
	now := before
	for end := time.Now().Add(3 * beatTime); err == nil && now == before && time.Now().Before(end); {
		sleep(ctx, lingerPoll)
		now, err = n.store.Add(ctx, n.key("beat"), 0)
	}
	return err == nil && now != before
}

func (n *nodes) key(name string) string { return n.keyOf(n.cfg.Node, name) }

func (n *nodes) keyOf(node int, name string) string { return fmt.Sprintf("%d/%s", node, name) }

// watch sends this launcher's heartbeats until leave is called. With FailFast, it calls failed when a rank of any node has failed.
func (n *nodes) watch(tasks *sync.WaitGroup, failed func()) {
	tasks.Go(func() {
		told := false
		for n.life.Err() == nil {
			_, err := n.add(n.key("beat"), 1)
			reconnecting := errors.Is(err, rendezvous.ErrRestarted) || errors.Is(err, rendezvous.ErrClosed)
			if err != nil && !reconnecting && !told && n.life.Err() == nil {
				told = true
				n.log.Warn("the rendezvous does not answer; the ranks keep running", "err", err)
			} else if err == nil && told {
				told = false
				n.log.Warn("the rendezvous answers again")
			}
			sleep(n.life, beatTime)
		}
	})
	if !n.cfg.named {
		tasks.Go(func() { n.commands.watch(n.life) })
	}
	if n.cfg.FailFast {
		tasks.Go(func() {
			for n.life.Err() == nil {
				if n.store.Wait(n.life, n.failed()) == nil {
					failed()
					return
				}
				sleep(n.life, beatTime) // give the launcher time to reconnect
			}
		})
	}
}

// storeReplaced records that the rendezvous was restarted, so that its counters start from 0 again.
func (n *nodes) storeReplaced() {
	n.ended.Store(0)
	n.failures.Store(0)
}

// sleep returns after d, or when ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

func (n *nodes) add(key string, delta int64) (int64, error) {
	ctx, cancel := context.WithTimeout(n.life, storeTime)
	defer cancel()
	return n.store.Add(ctx, key, delta)
}

func (n *nodes) failed() string { return fmt.Sprintf("failed/%d", n.failures.Load()) }

// tellFailed tells the launchers of all nodes to stop their ranks. On an external rendezvous, a launcher that starts afterwards belongs to
// the next run.
func (n *nodes) tellFailed() {
	ctx, cancel := context.WithTimeout(n.life, storeTime)
	defer cancel()
	var err error
	if n.cfg.externalRendezvous() {
		failures := n.failures.Load()
		_, err = n.store.CompareAndSet(ctx, "failures", fmt.Append(nil, failures), fmt.Append(nil, failures+1))
	}
	if err == nil {
		err = n.store.Set(ctx, n.failed(), []byte("1"))
	}
	if err != nil {
		n.log.Warn("cannot tell the other nodes that a rank has failed", "err", err)
	}
}

// tellEnded records in the rendezvous that a rank of this node has ended permanently.
func (n *nodes) tellEnded() {
	if _, err := n.add(n.key("ended"), 1); err == nil { // an error is harmless: no launcher can read a rendezvous that is down
		_, _ = n.add("ended", 1)
	}
}

// anyEnded reports whether a rank of any node has ended permanently in this run, as far as the rendezvous knows. A rank whose launcher has
// been restarted since then does not count, and nor does one that a new world does not need.
func (n *nodes) anyEnded() bool {
	if now, err := n.add("ended", 0); err != nil || now <= n.ended.Load() {
		return false
	}
	for node := range n.cfg.MinNodes {
		if count, err := n.add(n.keyOf(node, "ended"), 0); err != nil || count > 0 {
			return err == nil
		}
	}
	return false
}

func (n *nodes) leave() {
	_, _ = n.add(n.key("done"), 1) // errors are harmless: if the rendezvous is gone, no launcher waits for this one
	_, _ = n.add(n.key("claims"), -1)
	n.end()
}

// linger waits until every other node is done, has been silent for silentTime, or has never sent a heartbeat.
func (n *nodes) linger(ctx context.Context) error {
	seen, since := make([]int64, n.cfg.Nodes), make([]time.Time, n.cfg.Nodes)
	told := false
	for {
		var open []string
		for node := range n.cfg.Nodes {
			if node == n.cfg.Node {
				continue
			}
			done, err := n.store.Add(ctx, n.keyOf(node, "done"), 0)
			if err != nil {
				return err
			}
			beat, err := n.store.Add(ctx, n.keyOf(node, "beat"), 0)
			if err != nil {
				return err
			}
			if done > 0 || beat == 0 {
				continue
			}
			if beat != seen[node] {
				seen[node], since[node] = beat, time.Now()
			}
			if time.Since(since[node]) < silentTime {
				open = append(open, fmt.Sprint(node))
			}
		}
		if len(open) == 0 {
			return nil
		}
		if !told {
			told = true
			n.log.Warn("this node's ranks have exited; serving the rendezvous until the other nodes finish (Ctrl-C to stop)",
				"nodes", strings.Join(open, ","))
		}
		select {
		case <-time.After(lingerPoll):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
