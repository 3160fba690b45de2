// Package mover moves the bytes of the store's objects with a transfer engine. It cuts them into chunks, moves several at once, and
// computes each chunk's checksum while it is in the cache.
package mover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

// suspectTime is how long a segment is tried last after a transfer to or from it has failed.
const suspectTime = 5 * time.Second

// Home is the local side of all transfers: this process's engine and channel.
type Home struct {
	Engine  *transfer.Engine
	Channel *peernet.Channel
	Stager  Stager // serves this process's own segments
}

// Stager is what a reader needs from a segment's owner: reading from a disk into registered memory, and verifying ranges of memory.
type Stager interface {
	Stage(ctx context.Context, r protocol.StageRequest) (protocol.Staged, error)
	// Unstage frees the memory of a Stage, and reports whether it was still reserved. If not, the bytes read from it are invalid.
	Unstage(ctx context.Context, ticket uint64) bool
	// Keep renews the reservation of a Stage, and reports whether it still holds. For ticket 0, it reports whether a Stage has to wait
	// for other readers, who make progress.
	Keep(ctx context.Context, ticket uint64) bool
	// Check sets the Status and the Sum of each check.
	Check(ctx context.Context, segment protocol.ID, checks []protocol.RangeCheck) error
}

// Target is a segment as seen from a Home: how to reach it, how far away it is, and how to split transfers to it. It is safe for concurrent
// use.
type Target struct {
	Number uint32
	Name   string
	Disk   bool

	home        *Home
	id          protocol.ID
	engine      string
	unreachable error
	distance    int
	chunkBytes  int
	workers     int
	stager      Stager
	extend      func(context.Context, time.Duration) time.Duration // see congestion
	own         *region.Table                                      // set if the segment is registered with this process's engine, and can be copied directly

	peer         atomic.Pointer[transfer.Peer]
	suspectUntil atomic.Int64
}

// NewTarget prepares the access to a segment. It does not connect. responsive asks the master whether a segment's owner answers it.
func (h *Home) NewTarget(number uint32, s protocol.SegmentAddress, responsive func(context.Context, uint32) bool) (*Target, error) {
	owner, err := peernet.ParseAddress(s.Owner)
	if err != nil {
		return nil, err
	}
	t := &Target{Number: number, Name: s.Name, Disk: s.Disk, home: h, id: s.ID, engine: s.Engine, workers: min(runtime.GOMAXPROCS(0), 8)}
	t.extend = (&congestion{segment: number, responsive: responsive}).extend
	own := h.Channel.Address()
	switch {
	case owner.Nonce == own.Nonce:
		t.distance, t.chunkBytes = 0, 512<<10
		if !s.Disk && s.Engine == h.Engine.Addr() {
			t.own = peernet.Of(h.Engine.Endpoint()).EngineRegions()
		}
	case owner.Host == own.Host && !own.OnlyTCP && !owner.OnlyTCP:
		t.distance, t.chunkBytes, t.workers = 1, 2<<20, t.workers+1
	default:
		t.distance, t.chunkBytes, t.workers = 2, 1<<20, 8 // so that requests queue while workers compute checksums
	}
	if at, _ := netip.ParseAddrPort(s.Engine); at.Addr().IsLoopback() && owner.Network != own.Network {
		t.unreachable = fmt.Errorf("%w: its owner listens only on the loopback of %s; give it an address that connects the hosts",
			transfer.ErrUnreachable, owner.Hostname)
	}
	t.stager = h.Stager
	if owner.Session != own.Session {
		t.stager = &remoteStager{channel: h.Channel, address: owner}
	}
	if s.Disk {
		t.distance, t.chunkBytes, t.workers = t.distance+3, protocol.MaxStaged, 8
	}
	return t, nil
}

// Distance orders the replicas of a stripe, lowest first: this process, this host, other hosts, disks, and last the segments that have
// failed recently.
func (t *Target) Distance() int {
	if until := t.suspectUntil.Load(); t.unreachable != nil || until != 0 && host.Nanotime() < until {
		return t.distance + 6
	}
	return t.distance
}

// Close ends the calls to the segment's owner.
func (t *Target) Close() {
	if r, ok := t.stager.(*remoteStager); ok {
		r.close()
	}
}

// Unreachable reports whether an error means that a segment's owner cannot be reached, rather than that it is slow.
func Unreachable(err error) bool {
	return errors.Is(err, transfer.ErrUnreachable) || errors.Is(err, transfer.ErrPeerLost) || errors.Is(err, transfer.ErrSecret) ||
		errors.Is(err, transfer.ErrProtocol) || errors.Is(err, transfer.ErrClosed)
}

// move runs the requests of one chunk. For a disk, they must be contiguous reads of one piece.
func (t *Target) move(ctx context.Context, spans []*Span, requests []transfer.Request, timeout time.Duration) (err error) {
	patience := engineport.Patience{Limit: timeout, Extend: t.extend}
	if slices.ContainsFunc(spans, func(s *Span) bool { return !s.Patient }) {
		patience.Extend = nil
	}
	if t.Disk {
		err = t.readDisk(ctx, spans[0], requests, patience)
	} else {
		err = t.transfer(ctx, requests, patience)
	}
	if err != nil && (Unreachable(err) || errors.Is(err, transfer.ErrTimeout)) {
		t.peer.Store(nil)
		t.suspectUntil.Store(host.Nanotime() + int64(suspectTime))
	}
	return err
}

func (t *Target) transfer(ctx context.Context, requests []transfer.Request, patience engineport.Patience) (err error) {
	peer := t.peer.Load()
	if peer == nil {
		if t.unreachable != nil {
			return t.unreachable
		}
		connecting, cancel := context.WithTimeout(ctx, patience.Limit)
		defer cancel()
		if peer, err = t.home.Engine.Connect(connecting, t.engine); err != nil {
			return err
		}
		t.peer.Store(peer)
	}
	return engineport.Transfer(ctx, peer, requests, patience)
}

func (t *Target) readDisk(ctx context.Context, first *Span, requests []transfer.Request, patience engineport.Patience) error {
	var ticket atomic.Uint64
	calls, cancel := whileAlive(ctx, 4*patience.Limit, func(ctx context.Context) bool {
		if held := ticket.Load(); held != 0 {
			return t.stager.Keep(ctx, held) || t.delivers()
		}
		// Slow readers may hold all of the owner's buffers. Wait for them only without another replica.
		return patience.Extend != nil && t.stager.Keep(ctx, 0)
	})
	defer cancel()
	r := protocol.StageRequest{Segment: t.id, Piece: first.Piece, Offset: requests[0].Offset, Sum: first.Compare}
	for i := range requests {
		r.Length += uint64(len(requests[i].Local))
	}
	staged, err := t.stager.Stage(calls, r)
	if err != nil {
		return explain(calls, err)
	}
	ticket.Store(staged.Ticket)
	for i := range requests {
		requests[i].Key, requests[i].Offset = staged.Key, requests[i].Offset-r.Offset+staged.Offset
	}
	err = t.transfer(ctx, requests, patience)
	if !t.stager.Unstage(calls, staged.Ticket) && err == nil {
		return fmt.Errorf("%w: the owner has reused its read buffer", transfer.ErrTimeout)
	}
	if err != nil || !r.Sum {
		return err
	}
	var sum uint32
	for i := range requests {
		sum = wire.Checksum(sum, requests[i].Local)
	}
	if sum != staged.Checksum {
		return protocol.ErrCorrupt
	}
	return nil
}

// remoteStager calls an owner in another client.
type remoteStager struct {
	channel *peernet.Channel
	address peernet.Address
	once    sync.Once
	peer    *peernet.Peer
}

func (r *remoteStager) link() *peernet.Peer {
	r.once.Do(func() { r.peer = r.channel.Peer(r.address) })
	return r.peer
}

func (r *remoteStager) close() { _ = r.link().Close() }

func (r *remoteStager) call(ctx context.Context, method uint16, request []byte) ([]byte, error) {
	response, err := r.link().Call(ctx, method, request)
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		return nil, fmt.Errorf("%w: %w", transfer.ErrTimeout, err)
	case err != nil && r.link().Err() != nil:
		return nil, fmt.Errorf("%w: %w", transfer.ErrPeerLost, err)
	}
	return response, err
}

func (r *remoteStager) Stage(ctx context.Context, request protocol.StageRequest) (staged protocol.Staged, err error) {
	var e codec.Encoder
	request.Encode(&e)
	response, err := r.call(ctx, protocol.MethodStage, e)
	if err != nil {
		return staged, err
	}
	d := codec.Decoder{Rest: response}
	status := protocol.Status(d.U8())
	if status == protocol.Corrupt {
		return staged, &protocol.RemoteError{Status: status, Text: cmp.Or(string(d.Rest), protocol.ErrCorrupt.Error())}
	}
	staged.Decode(&d)
	if status != protocol.OK || !d.Complete() {
		return staged, errors.New("the disk no longer has the object")
	}
	return staged, nil
}

func (r *remoteStager) Unstage(ctx context.Context, ticket uint64) bool {
	return r.confirms(ctx, protocol.MethodUnstage, ticket)
}

func (r *remoteStager) Keep(ctx context.Context, ticket uint64) bool {
	return r.confirms(ctx, protocol.MethodKeep, ticket)
}

func (r *remoteStager) confirms(ctx context.Context, method uint16, ticket uint64) bool {
	var e codec.Encoder
	e.U64(ticket)
	response, err := r.link().Call(ctx, method, e)
	return err == nil && len(response) == 1 && response[0] == 1
}
