package launch

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/serry-project/serry/rendezvous"
)

// rounds is the barrier at which the launchers of a job with Config.RestartAll agree to start their ranks. A round is one start of all
// ranks. Once none of its ranks is running, each launcher registers for the next round by writing its node's seat key. Node 0 opens the
// round when all seats are taken.
//
//	<run>/round/K/call    how round K-1 ended: callRestart or callFinished. The first launcher to write it decides
//	<run>/round/K/used/N  how many restarts the launcher of node N has counted
//	<run>/round/K/seat/N  a random token of that launcher
//	<run>/round/K/open    the largest of those counts, once all seats are taken
//
// A launcher that finds its seat taken is the replacement of one that has died. It asks for the next round, which ends the current one.
// Rounds are numbered from 0 in each instance of the rendezvous. Every step can be repeated after an error.
type rounds struct {
	store  rendezvous.Store
	cfg    *Config
	server *rendezvous.Server // nil unless this launcher serves the rendezvous

	instance string // the instance of the rendezvous to which next refers
	next     int    // the round that this launcher is to enter next
	token    string
}

// The values of the key "call", which says how a round ended.
const (
	callRestart  = "restart"
	callFinished = "finished" // all ranks of a node have exited with 0, and its launcher is leaving
)

func newRounds(store rendezvous.Store, server *rendezvous.Server, cfg *Config) *rounds {
	return &rounds{store: rendezvous.Prefix(store, nodesPrefix+"/"+cfg.RunID+"/round"), cfg: cfg, server: server, token: randomID()}
}

// use records which instance of the rendezvous answers, or "" if none does. A new instance restarts the numbering of rounds.
func (r *rounds) use(instance string) {
	if instance != "" && instance != r.instance {
		r.instance, r.next = instance, 0
	}
}

func (r *rounds) at(round int) rendezvous.Store {
	return rendezvous.Prefix(r.store, strconv.Itoa(round))
}

// call proposes how the current round ends, and returns what was decided.
func (r *rounds) call(ctx context.Context, proposal string) (string, error) {
	b, err := r.at(r.next).CompareAndSet(ctx, "call", nil, []byte(proposal))
	return string(b), err
}

// called returns how another launcher has ended the current round, or "".
func (r *rounds) called(ctx context.Context) (string, error) { return peek(ctx, r.at(r.next), "call") }

// tryEnter takes this node's seat in the next round. If that round is open, it enters the round and returns the agreed number of restarts.
func (r *rounds) tryEnter(ctx context.Context, used int) (agreed int, entered bool, err error) {
	if err := r.takeSeat(ctx, used); err != nil {
		return 0, false, err
	}
	if r.cfg.Node == 0 {
		if err := r.open(ctx); err != nil {
			return 0, false, err
		}
	}
	text, err := peek(ctx, r.at(r.next), "open")
	if err != nil || text == "" {
		return 0, false, err
	}
	if agreed, err = strconv.Atoi(text); err != nil {
		return 0, false, fmt.Errorf("the rendezvous holds a bad restart count: %w", err)
	}
	r.next, r.token = r.next+1, randomID()
	return agreed, true, nil
}

// takeSeat takes this node's seat in the first round in which no other launcher holds it, and which has not ended without being opened.
func (r *rounds) takeSeat(ctx context.Context, used int) error {
	for ; ; r.next++ {
		if _, err := r.call(ctx, callRestart); err != nil {
			return err
		}
		round := r.at(r.next)
		if _, err := round.CompareAndSet(ctx, fmt.Sprint("used/", r.cfg.Node), nil, []byte(strconv.Itoa(used))); err != nil {
			return err
		}
		holder, err := round.CompareAndSet(ctx, fmt.Sprint("seat/", r.cfg.Node), nil, []byte(r.token))
		if err != nil {
			return err
		}
		if string(holder) != r.token {
			continue
		}
		later, err := peek(ctx, r.at(r.next+1), "call")
		if err != nil || later == "" {
			return err
		}
		// A round that was opened included this node, so enter it even if it ended before this launcher saw it open.
		if opened, err := peek(ctx, round, "open"); err != nil || opened != "" {
			return err
		}
	}
}

// open opens the next round if all seats are taken.
func (r *rounds) open(ctx context.Context) error {
	if missing, err := r.missing(ctx); err != nil || len(missing) > 0 {
		return err
	}
	var most int64
	for node := range r.cfg.Nodes {
		used, err := r.at(r.next).Add(ctx, fmt.Sprint("used/", node), 0)
		if err != nil {
			return err
		}
		most = max(most, used)
	}
	if r.server != nil && r.next > 0 {
		// Delete the last round's keys, or gloo, for example, would read the addresses of dead ranks. serry's own keys can stay, because
		// they differ between rounds.
		r.server.DeleteFunc(func(key string) bool {
			return !strings.HasPrefix(key, nodesPrefix+"/") && !strings.Contains(key, "serry/")
		})
	}
	return r.at(r.next).Set(ctx, "open", strconv.AppendInt(nil, most, 10))
}

// missing returns the nodes that have not taken their seats in the next round.
func (r *rounds) missing(ctx context.Context) (nodes []int, err error) {
	for node := range r.cfg.Nodes {
		holder, err := peek(ctx, r.at(r.next), fmt.Sprint("seat/", node))
		if err != nil {
			return nil, err
		}
		if holder == "" {
			nodes = append(nodes, node)
		}
	}
	return nodes, nil
}
