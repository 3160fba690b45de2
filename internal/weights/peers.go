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

// peers is what a node knows about the other nodes. The node's lock guards it.
type peers struct {
	statuses map[string]rollout.Status // the nodes that answer, by the address that they report
	silent   map[string]silence        // the nodes that failed to answer, by the address that was called
	own      map[string]string         // maps a name in Config.Peers to the address that its node reports
	layouts  map[uint64]*rollout.Layout
	news     chan struct{} // signals that a new status has arrived
}

// silence records how the last call to an address failed.
type silence struct {
	err  error
	slow bool // it took long to fail, so the next call may too
}

func newPeers() peers {
	return peers{map[string]rollout.Status{}, map[string]silence{}, map[string]string{}, map[uint64]*rollout.Layout{}, make(chan struct{}, 1)}
}

// list returns the statuses in the order of their addresses.
func (p *peers) list() (list []rollout.Status) {
	named := map[string]bool{}
	for _, addr := range p.own {
		named[addr] = true
	}
	for _, addr := range p.addresses() {
		s := p.statuses[addr]
		s.Named = named[addr]
		list = append(list, s)
	}
	return list
}

func (n *node) statuses() []rollout.Status {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.peers.list()
}

func (p *peers) addresses() []string { return slices.Sorted(maps.Keys(p.statuses)) }

// Peers returns the addresses of the nodes that were running when this node last heard from them.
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
	if old := n.peers.statuses[s.Addr]; s.Job == n.Job && s.Session != n.session && (old.Session != s.Session || old.Serial < s.Serial) {
		s.Peers = nil
		n.peers.statuses[s.Addr] = s
		delete(n.peers.silent, s.Addr)
		if n.trainer != nil {
			n.trainer.Meet(&s)
		}
		select {
		case n.peers.news <- struct{}{}:
		default:
		}
	}
}

// exchangeStatus exchanges statuses with the node at addr, and returns the addresses of that node's peers.
func (n *node) exchangeStatus(addr string, timeout time.Duration) []string {
	began, request := time.Now(), n.status(false).Append([]byte{rollout.AskStatus})
	peer, answer, err := n.call(n.ctx, addr, timeout, request)
	if peer != nil && errors.Is(err, transfer.ErrPeerLost) { // try a new connection: another process may have the address by now
		_, answer, err = n.call(n.ctx, addr, timeout, request)
	}
	var s rollout.Status
	if err == nil {
		s, err = rollout.ParseStatus(answer)
	}
	if err == nil && s.Job != n.Job {
		err = fmt.Errorf("it belongs to the job %q, and this node to %q", s.Job, n.Job)
	}
	if err != nil {
		n.recordFailure(addr, silence{err, time.Since(began) > timeout/2})
		return nil
	}
	n.learn(s)
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.peers.silent, addr) // addr may be an alias of s.Addr, which learn has cleared
	if slices.Contains(n.Config.Peers, addr) {
		n.peers.own[addr] = s.Addr
	}
	return s.Peers
}

// recordFailure records that a call to addr has failed. A node whose process has ended is forgotten, unless it is in Config.Peers.
func (n *node) recordFailure(addr string, why silence) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.peers.statuses, addr)
	n.peers.silent[addr] = why
	if errors.Is(why.err, transfer.ErrPeerLost) && !slices.Contains(n.Config.Peers, addr) {
		delete(n.peers.silent, addr)
	}
}

// survey exchanges statuses with all nodes that can be found, directly or through other nodes. In round 0 it does not wait for nodes that
// were slow to fail last time, so a dead host delays one update and not every update. Each later round waits for all nodes, with twice the
// timeout.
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
			awaited := round > 0 || !silent[addr].slow
			asked[addr] = true
			started := n.spawn(func() {
				if found := n.exchangeStatus(addr, n.Stall<<round); awaited {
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
		pending--
		if pending < 0 {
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

// holdersOf returns the holders of a version, with their layouts. It omits a holder whose layout cannot be fetched.
func (n *node) holdersOf(ctx context.Context, v rollout.Version) (list []rollout.Holder) {
	for _, h := range n.holders() {
		if h.Version.Within(v) {
			h.Layout = n.layout(ctx, h.Addr, h.LayoutID)
			if h.Layout != nil {
				list = append(list, h)
			}
		}
	}
	return list
}

// layout returns the layout with this id, from the cache or else from the peer at addr. It returns nil if the peer does not send it.
func (n *node) layout(ctx context.Context, addr string, id uint64) *rollout.Layout {
	n.mu.Lock()
	l := n.peers.layouts[id]
	n.mu.Unlock()
	if l != nil {
		return l
	}
	request := codec.Encoder{rollout.AskLayout}
	request.U64(id)
	_, answer, err := n.call(ctx, addr, 2*n.Stall, request)
	if err == nil {
		l, err = rollout.ParseLayout(answer)
	}
	if err != nil {
		n.recordFailure(addr, silence{err, errors.Is(err, transfer.ErrTimeout)})
		return nil
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.peers.layouts[id] = l
	return l
}

// manifestOf returns the list of a version's tensors, from a worker or from all ranks of its trainer.
func (n *node) manifestOf(ctx context.Context, v rollout.Version, holders []rollout.Holder) (*rollout.Layout, error) {
	var ranks []*rollout.Layout
	for _, h := range holders {
		if h.Ticket == 0 {
			ranks = append(ranks, h.Layout)
		} else if l := n.layout(ctx, h.Addr, h.ManifestID); l != nil {
			return l, nil
		}
	}
	if len(ranks) < len(v.Parts) {
		return nil, fmt.Errorf("%w the list of the tensors of version %d", ErrNoHolder, v.Number)
	}
	return rollout.Manifest(ranks)
}

// describePeers describes the peers' versions and failures, for an error message. number is the version that was requested, or 0.
func (n *node) describePeers(number uint64) string {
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
	if number != 0 && slices.Contains(numbers, number) {
		parts = append(parts, "a version counts only if all ranks of one run have published it, and the worker has not seen a later run")
	}
	silent := slices.Sorted(maps.Keys(n.peers.silent))
	for _, addr := range silent[:min(len(silent), 3)] {
		parts = append(parts, fmt.Sprintf("%s: %v", addr, n.peers.silent[addr].err))
	}
	return strings.Join(parts, "; ")
}
