package weights

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

// peers is what a node knows of the others. The node's lock guards it.
type peers struct {
	statuses map[string]rollout.Status // of those that answer, by their own address
	silent   map[string]error          // why the last call to an address has failed
	layouts  map[uint64]*rollout.Layout
	news     chan struct{} // has an element if a status has arrived
}

func newPeers() peers {
	return peers{map[string]rollout.Status{}, map[string]error{}, map[uint64]*rollout.Layout{}, make(chan struct{}, 1)}
}

func (p *peers) addresses() []string { return slices.Sorted(maps.Keys(p.statuses)) }

// Peers returns the addresses of the nodes that were running when this one last heard of them.
func (n *node) Peers() []string { return n.status(true).Peers }

// AddPeers adds to Config.Peers.
func (n *node) AddPeers(addresses []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.Config.Peers = slices.Compact(slices.Sorted(slices.Values(append(n.Config.Peers, addresses...))))
}

func (n *node) learn(s rollout.Status) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old := n.peers.statuses[s.Addr]; s.Session != n.session && (old.Session != s.Session || old.Serial < s.Serial) {
		s.Peers = nil
		n.peers.statuses[s.Addr] = s
		delete(n.peers.silent, s.Addr)
		select {
		case n.peers.news <- struct{}{}:
		default:
		}
	}
}

// meet exchanges statuses with one node, and returns the peers that it knows.
func (n *node) meet(addr string, timeout time.Duration) []string {
	_, answer, err := n.call(n.ctx, addr, timeout, n.status(false).Append([]byte{rollout.AskStatus}))
	var s rollout.Status
	if err == nil {
		s, err = rollout.ParseStatus(answer)
	}
	if err != nil {
		n.lose(addr, err)
		return nil
	}
	n.learn(s)
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.peers.silent, addr) // it may be another name of s.Addr
	return s.Peers
}

// lose records that a call has failed. A node that has ended is forgotten, unless the program has named it.
func (n *node) lose(addr string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.peers.statuses, addr)
	n.peers.silent[addr] = err
	if errors.Is(err, transfer.ErrPeerLost) && !slices.Contains(n.Config.Peers, addr) {
		delete(n.peers.silent, addr)
	}
}

// survey meets all nodes that can be found. In its first round it does not wait for those that were silent the last time, so a dead host
// delays one update and not all. Each further round waits for all, and longer.
func (n *node) survey(ctx context.Context, round int) {
	asked, pending, answers := map[string]bool{n.Engine.Addr(): true}, 0, make(chan []string)
	over := make(chan struct{})
	defer close(over)
	n.mu.Lock()
	silent := maps.Clone(n.peers.silent)
	next := slices.Concat(n.Config.Peers, n.peers.addresses(), slices.Collect(maps.Keys(silent)))
	n.mu.Unlock()
	for {
		for _, addr := range next {
			if asked[addr] {
				continue
			}
			awaited := round > 0 || silent[addr] == nil
			asked[addr] = true
			started := n.spawn(func() {
				if found := n.meet(addr, n.Stall<<round); awaited {
					select {
					case answers <- found:
					case <-over:
					}
				}
			})
			if started && awaited {
				pending++
			}
		}
		if pending--; pending < 0 {
			return
		}
		select {
		case next = <-answers:
		case <-ctx.Done():
			return
		}
	}
}

// holders returns the holdings of all peers, in the order of their addresses, and without their layouts.
func (n *node) holders() (list []rollout.Holder) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, addr := range n.peers.addresses() {
		for _, h := range n.peers.statuses[addr].Holdings {
			list = append(list, rollout.Holder{Holding: h, Addr: addr})
		}
	}
	return list
}

// holdersOf returns the holders of a version. It asks for the layouts that it does not know, and leaves out a holder that gives none.
func (n *node) holdersOf(ctx context.Context, v rollout.Version) (list []rollout.Holder) {
	for _, h := range n.holders() {
		if !h.Version.Within(v) {
			continue
		}
		n.mu.Lock()
		h.Layout = n.peers.layouts[h.LayoutID]
		n.mu.Unlock()
		if h.Layout == nil {
			request := codec.Encoder{rollout.AskLayout}
			request.U64(h.LayoutID)
			_, answer, err := n.call(ctx, h.Addr, 2*n.Stall, request)
			if err == nil {
				h.Layout, err = rollout.ParseLayout(answer)
			}
			if err != nil {
				n.lose(h.Addr, err)
				continue
			}
			n.mu.Lock()
			n.peers.layouts[h.LayoutID] = h.Layout
			n.mu.Unlock()
		}
		list = append(list, h)
	}
	return list
}

// describePeers says what the peers have, for an error.
func (n *node) describePeers() string {
	var numbers []uint64
	for _, h := range n.holders() {
		numbers = append(numbers, h.Version.Number)
	}
	slices.Sort(numbers)
	n.mu.Lock()
	defer n.mu.Unlock()
	parts := []string{fmt.Sprintf("the %d peers that answer have all or parts of the versions %v", len(n.peers.statuses), slices.Compact(numbers))}
	if len(n.peers.statuses) == 0 {
		parts[0] = "no peer answers: give the address of a running trainer or worker"
	} else if len(numbers) == 0 {
		parts[0] = "the peers that answer have no version yet"
	}
	silent := slices.Sorted(maps.Keys(n.peers.silent))
	for _, addr := range silent[:min(len(silent), 3)] {
		parts = append(parts, fmt.Sprintf("%s: %v", addr, n.peers.silent[addr]))
	}
	return strings.Join(parts, "; ")
}
