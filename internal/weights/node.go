// Package weights sends numbered versions of named tensors from trainers (Publisher) to workers (Receiver), over a transfer engine.
//
// There is no server. A node needs the address of any one other node, and learns of the rest from it, so the workers still find each other
// when the trainer has gone. Every node that holds a version, called a holder, serves it, and a worker serves each piece as soon as it has
// verified it. For each piece, a worker asks a holder for an offer. The offer has a checksum, and either the address to read from, a delta,
// or the data itself.
//
// Package rollout makes the decisions. docs/guides/weights.md is the manual.
package weights

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

// DefaultStall is the default of Config.Stall.
const DefaultStall = 2 * time.Second

// Errors, for errors.Is. Invalid arguments give transfer.ErrInvalid.
var (
	ErrNoHolder = rollout.ErrNoHolder
	ErrMismatch = rollout.ErrMismatch
	ErrDisagree = rollout.ErrDisagree
	ErrCorrupt  = verified.ErrCorrupt
)

var errGone = errors.New("it no longer has this version")

func invalid(format string, a ...any) error {
	return fmt.Errorf("%w: %w", transfer.ErrInvalid, fmt.Errorf(format, a...))
}

// Config is what publishers and receivers have in common.
type Config struct {
	Engine   *transfer.Engine // carries and authenticates all traffic; it serves one node, and must outlive it
	Peers    []string         // addresses or names of other nodes, which need not be running
	Job      string           // nodes of different jobs ignore each other
	Stall    time.Duration    // how long a holder may be silent before another takes its place
	Progress io.Writer        // receives a progress line during slow updates; may be nil
}

// node is the part that a Publisher and a Receiver share: it serves holdings, and tracks the peers. mu guards the fields below it.
type node struct {
	Config
	session uint64
	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	tasks   sync.WaitGroup

	mu       sync.Mutex
	serial   uint64
	trainer  *rollout.Trainer // nil for a worker
	holdings []*holding
	peers    peers
}

// newNode returns the node of a trainer rank, or of a worker if trainer is nil.
func newNode(cfg Config, trainer *rollout.Trainer) (*node, error) {
	if cfg.Stall < 0 {
		return nil, invalid("the stall timeout %v is negative", cfg.Stall)
	}
	cfg.Stall, cfg.Peers = cmp.Or(cfg.Stall, DefaultStall), slices.Clone(cfg.Peers)
	var session [8]byte // not from math/rand, whose seed is the same in forked processes that each load the library
	_, _ = rand.Read(session[:])
	n := &node{Config: cfg, session: binary.LittleEndian.Uint64(session[:]), trainer: trainer, peers: newPeers()}
	if trainer != nil {
		trainer.Session, trainer.Mates[trainer.Rank] = n.session, n.session
	}
	n.ctx, n.cancel = context.WithCancel(context.Background())
	engineport.Handle(n.Engine, n.answer)
	return n, nil
}

func newLayout(list []rollout.Slice) (*rollout.Layout, error) {
	l, err := rollout.NewLayout(slices.Clone(list))
	switch {
	case err != nil:
		return nil, invalid("%w", err)
	case len(l.Encoded) > peernet.MaxMessage:
		return nil, invalid("the names and shapes of %d tensors take more than %d bytes", len(list), peernet.MaxMessage)
	}
	return l, nil
}

func cut(l *rollout.Layout) *rollout.Pieces { return rollout.Cut(l, verified.ChunkBytes) }

// close ends the node's tasks and its holdings.
func (n *node) close() {
	n.mu.Lock()
	n.cancel()
	n.mu.Unlock()
	n.tasks.Wait()
	for _, h := range n.held() {
		n.withdraw(h)
	}
}

// spawn runs a task that close waits for. It returns false if the node is closed.
func (n *node) spawn(task func()) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ctx.Err() == nil {
		n.tasks.Go(func() {
			defer bug.Caught()
			task()
		})
	}
	return n.ctx.Err() == nil
}

func (n *node) held() []*holding {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Clone(n.holdings)
}

func (n *node) offer(h *holding) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.holdings = append(n.holdings, h)
}

func (n *node) setState(h *holding, state rollout.State) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h.State = state
}

// withdraw stops serving a holding, and returns once no answer uses its memory. Peers with an earlier offer may still read the memory, and
// notice from the checksum if it has changed.
func (n *node) withdraw(h *holding) {
	n.mu.Lock()
	i := slices.Index(n.holdings, h)
	if i >= 0 {
		n.holdings = slices.Delete(n.holdings, i, i+1)
	}
	n.mu.Unlock()
	if i >= 0 {
		close(h.gone)
		h.change(func() { h.memory = nil })
	}
}

func (n *node) status(withPeers bool) *rollout.Status {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.serial++
	s := &rollout.Status{Addr: n.Engine.Addr(), Job: n.Job, Session: n.session, Serial: n.serial}
	if n.trainer != nil {
		t := *n.trainer
		t.Mates, s.Trainer = slices.Clone(t.Mates), &t
	}
	for _, h := range n.holdings {
		s.Holdings = append(s.Holdings, h.Holding)
	}
	if withPeers {
		s.Peers = n.peers.addresses()
	}
	return s
}

// call sends a request to a peer. It fails when the peer has sent nothing for patience.
func (n *node) call(ctx context.Context, addr string, patience time.Duration, request []byte) (*transfer.Peer, []byte, error) {
	connecting, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	peer, err := n.Engine.Connect(connecting, addr)
	if err != nil {
		return nil, nil, err
	}
	answer, err := engineport.Call(ctx, peer, request, patience)
	return peer, answer, err
}

// answer handles the request of a peer.
func (n *node) answer(ctx context.Context, request []byte) ([]byte, error) {
	// Stop answering after Close even if the engine stays open, because peers take a trainer that answers to be running.
	if n.ctx.Err() != nil {
		return nil, transfer.ErrClosed
	}
	d := codec.Decoder{Rest: request}
	switch d.U8() {
	case rollout.AskStatus:
		s, err := rollout.ParseStatus(d.Rest)
		if err != nil {
			return nil, err
		}
		n.learn(s)
		return n.status(s.Job == n.Job).Append(nil), nil
	case rollout.AskLayout:
		id := d.U64()
		for _, h := range n.held() {
			if h.LayoutID == id {
				return h.pieces.Encoded, nil
			}
			if h.ManifestID == id && h.manifest != nil {
				return h.manifest.Encoded, nil
			}
		}
	case rollout.AskBox:
		r, err := rollout.ParseRequest(d.Rest)
		if err != nil {
			return nil, err
		}
		for _, h := range n.held() {
			if h.vote == r.Vote && h.LayoutID == r.LayoutID {
				return h.answer(ctx, r)
			}
		}
	default:
		return nil, rollout.ErrMalformed
	}
	return nil, errGone
}
