package kvevents

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/go-zeromq/zmq4"

	"github.com/serry-project/serry/internal/base/storeport"
)

const (
	// MinBacklog is the smallest Server.Backlog. It leaves room for one step of the scan of the pool, and for the changes during that step.
	MinBacklog = 4096

	maxSubscribers = 64
	maxBatch       = 64 // events per batch
	heartbeat      = time.Second
	sendTimeout    = 30 * time.Second
)

// Server publishes a store's KV events as a ZeroMQ PUB socket. Unlike the library's, it keeps a stream for each subscriber:
//
//   - A stream begins with the pool's contents, mixed with its changes. An empty batch marks the end of those, and is then repeated
//     whenever the stream is idle.
//   - If the subscriber falls too far behind, the stream skips a sequence number and begins again.
//   - Sequence numbers start at the clock's nanoseconds, so a subscriber whose library hides reconnections sees a gap then too.
//   - A standby, and a master that stops leading, close the connection.
type Server struct {
	Open     func(storeport.Observer) (storeport.Watch, error)
	Envelope Envelope
	Backlog  int // how many events may wait for one subscriber; at least MinBacklog
	Log      *slog.Logger

	Counters Counters
}

// Counters are sums over all subscribers.
type Counters struct {
	Subscribers                             atomic.Int64
	Batches, Events, Dropped, Skipped, Gaps atomic.Uint64
}

// Serve accepts subscribers until ctx ends. It closes the listener.
func (s *Server) Serve(ctx context.Context, l net.Listener) {
	var streams sync.WaitGroup
	defer streams.Wait()
	context.AfterFunc(ctx, func() { _ = l.Close() })
	places := make(chan struct{}, maxSubscribers)
	var warned time.Time
	for ctx.Err() == nil {
		tcp, err := l.Accept()
		if err == nil && len(places) == cap(places) {
			_ = tcp.Close()
			err = errors.New("the master already has its maximum of 64")
		}
		if err != nil {
			if ctx.Err() == nil && time.Since(warned) > time.Minute {
				warned = time.Now()
				s.Log.Warn("cannot accept a subscriber to KV events", "reason", err)
			}
			time.Sleep(10 * time.Millisecond)
			continue
		}
		places <- struct{}{}
		streams.Go(func() {
			err := s.serve(ctx, tcp)
			s.Log.Debug("a stream of KV events has ended", "subscriber", tcp.RemoteAddr(), "reason", err)
			<-places
		})
	}
}

func (s *Server) serve(ctx context.Context, tcp net.Conn) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	socket, err := open(ctx, tcp, zmq4.Pub)
	if err != nil {
		return err
	}
	defer socket.close()
	_ = tcp.SetDeadline(time.Now().Add(timeout))
	// Wait for the subscription message. Until the subscriber has sent it, its ZeroMQ library would discard our messages.
	if _, err := socket.message(); err != nil {
		return err
	}
	_ = tcp.SetDeadline(time.Time{})
	go func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, tcp) // pings need no reply, since our heartbeats show that we are alive
	}()
	s.Counters.Subscribers.Add(1)
	defer s.Counters.Subscribers.Add(-1)
	start := uint64(time.Now().UnixNano())
	x := &stream{Server: s, socket: socket, sequence: start, id: start}
	for first := true; ctx.Err() == nil; first = false {
		dropped, err := x.run(ctx)
		if err != nil {
			return err
		}
		x.sequence++
		s.Counters.Gaps.Add(1)
		s.Counters.Dropped.Add(uint64(dropped))
		if first {
			s.Log.Warn("a subscriber is too slow for the KV events, so it gets the pool's contents again", "subscriber", tcp.RemoteAddr())
		}
	}
	return ctx.Err()
}

// stream is the state of the events sent to one subscriber.
type stream struct {
	*Server
	socket       *socket
	sequence, id uint64 // the sequence number of the next batch, and the id of the next event
	payload      []byte
}

// run sends the pool's contents and then its changes, until the backlog overflows. It returns the number of changes that were dropped.
func (x *stream) run(ctx context.Context) (dropped int, err error) {
	backlog := newBacklog(x.Backlog)
	watch, err := x.Open(backlog.add)
	if err != nil {
		return 0, err
	}
	defer watch.Close()
	idle := time.NewTimer(heartbeat)
	defer idle.Stop()
	for complete := false; ; {
		scan := !complete
		if complete {
			idle.Reset(heartbeat)
			select {
			case <-backlog.ready:
			case <-idle.C:
				scan = true // Scan fails if the master is no longer the leader
			case <-ctx.Done():
				return 0, ctx.Err()
			}
		}
		if scan {
			if complete, err = watch.Scan(); err != nil {
				return 0, err
			}
		}
		changes, dropped := backlog.take()
		if dropped > 0 {
			return dropped + len(changes), nil
		}
		for batch := range slices.Chunk(x.encodable(changes), maxBatch) {
			if err := x.send(batch); err != nil {
				return 0, err
			}
		}
		if scan && complete {
			if err := x.send(nil); err != nil {
				return 0, err
			}
		}
	}
}

// encodable removes the changes whose names are not UTF-8, for which subscribers would reject the whole batch.
func (x *stream) encodable(changes []storeport.Change) []storeport.Change {
	kept := slices.DeleteFunc(changes, func(c storeport.Change) bool { return !utf8.Valid(c.Key) || !utf8.Valid(c.Tenant) })
	x.Counters.Skipped.Add(uint64(len(changes) - len(kept)))
	return kept
}

func (x *stream) send(changes []storeport.Change) error {
	now := time.Now()
	x.payload = x.Envelope.appendBatch(x.payload[:0], changes, x.id, now.UnixMilli())
	_ = x.socket.tcp.SetWriteDeadline(now.Add(sendTimeout))
	if err := x.socket.SendMsg(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, x.sequence), x.payload)); err != nil {
		return err
	}
	x.sequence, x.id = x.sequence+1, x.id+uint64(len(changes))
	x.Counters.Batches.Add(1)
	x.Counters.Events.Add(uint64(len(changes)))
	return nil
}
