package kvevents

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/go-zeromq/zmq4"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

const (
	redialDelay = 500 * time.Millisecond
	endOfReplay = math.MaxUint64

	// highWaterMark is the number of messages that ZeroMQ queues for a peer. vLLM 0.32 drops any further
	// ones of a replay, which may include the end marker.
	highWaterMark = 1000
	// dropSilence is the silence after which the rest of a longer replay is asked for again.
	dropSilence = 250 * time.Millisecond
)

// Sink receives the events of an engine subscription. All calls come from one goroutine.
type Sink interface {
	// Reset is called when the events so far no longer describe the cache. Further events follow only if connected is set.
	Reset(connected bool)
	Apply(events []prefix.Event)
	// Gap reports missing batches, and whether a replay supplied all of them.
	Gap(recovered bool)
	// Failed reports why a connection or a batch was given up.
	Failed(err error)
}

// AnyRank as a Publisher's Rank accepts the events of any data-parallel rank.
const AnyRank = -1

// Publisher holds the addresses of an engine's KV event sockets.
type Publisher struct {
	Address string
	// Replay, if set, is where the engine resends recent batches on request. They rebuild the cache's state after connecting, and fill
	// gaps.
	Replay string
	Rank   int // the data-parallel rank whose batches are expected
}

// Subscribe follows the first of the candidates that publishes the events of the expected rank. It reconnects as needed until ctx ends.
func Subscribe(ctx context.Context, candidates []Publisher, sink Sink) {
	redial(ctx, candidates, sink.Failed, func(p Publisher) error { return (&subscription{Publisher: p, sink: sink}).run(ctx) })
}

// redial calls follow on each candidate in turn, until ctx ends. After each round it passes that round's errors to failed.
func redial[T any](ctx context.Context, candidates []T, failed func(error), follow func(T) error) {
	for {
		var failures []error
		for _, p := range candidates {
			failures = append(failures, follow(p))
			if ctx.Err() != nil {
				return
			}
		}
		failed(errors.Join(failures...))
		select {
		case <-time.After(redialDelay):
		case <-ctx.Done():
			return
		}
	}
}

// subscription is the state of one connection to a publisher.
type subscription struct {
	Publisher
	sink    Sink
	decoder Decoder
	next    uint64 // the sequence number that is expected
	lost    bool   // batches were skipped
}

// wrongRank reports whether the publisher's batches come from another rank than the expected one.
func (s *subscription) wrongRank() bool {
	return s.Rank != AnyRank && s.decoder.hasRank && s.decoder.rank != uint64(s.Rank)
}

func (s *subscription) run(ctx context.Context) error {
	live, err := subscribe(ctx, s.Address)
	if err != nil {
		return err
	}
	defer live.close()
	s.sink.Reset(true) // the engine may have restarted since the last connection
	defer s.sink.Reset(false)
	s.replay(ctx)
	for !s.wrongRank() {
		sequence, payload, err := receive(live)
		if err != nil {
			return err
		}
		if sequence > s.next {
			s.lost = false
			s.replay(ctx)
			s.sink.Gap(!s.lost && s.next >= sequence)
		}
		s.apply(sequence, payload)
	}
	return fmt.Errorf("%s has the events of data-parallel rank %d, not of rank %d", s.Address, s.decoder.rank, s.Rank)
}

// apply passes a batch to the sink, unless a replay has already done so. If batches are missing, it resets the sink first, since they may
// have removed any block. An event that cannot be decoded is only skipped: more like it will come, and a reset for each would keep the
// index empty.
func (s *subscription) apply(sequence uint64, payload []byte) {
	if sequence < s.next {
		return
	}
	events, err := s.decoder.Decode(payload)
	if err != nil {
		s.sink.Failed(err)
	}
	if sequence > s.next {
		s.lost = true
		s.sink.Reset(true)
	}
	s.next = sequence + 1
	s.sink.Apply(events)
}

// replay applies the batches from s.next on that the engine still has. It asks again for as long as the
// answers bring new batches, and may be incomplete.
func (s *subscription) replay(ctx context.Context) {
	for s.Replay != "" && ctx.Err() == nil {
		from := s.next
		complete, err := s.request(ctx)
		if !complete && s.next > from {
			continue
		}
		if err != nil && ctx.Err() == nil {
			s.sink.Failed(err)
		}
		return
	}
}

// request asks for one replay, and applies it up to its first gap. A gap before the first batch is final,
// because the engine no longer has those batches.
func (s *subscription) request(ctx context.Context) (complete bool, err error) {
	c, err := dial(ctx, s.Replay, zmq4.Dealer)
	if err != nil {
		return false, err
	}
	defer c.close()
	from := s.next
	if err := c.SendMsg(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, from))); err != nil {
		return false, err
	}
	for received := 0; ; received++ {
		wait := timeout
		if received >= highWaterMark {
			wait = dropSilence
		}
		_ = c.tcp.SetDeadline(time.Now().Add(wait))
		sequence, payload, err := receive(c)
		switch {
		case err != nil:
			return false, err
		case sequence == endOfReplay:
			return received < highWaterMark, nil
		case sequence > s.next && s.next > from:
			return false, nil
		}
		s.apply(sequence, payload)
	}
}

// receive returns the last two frames of the next message. Those before them are a delimiter or a topic.
func receive(s *socket) (sequence uint64, payload []byte, err error) {
	m, err := s.message()
	if err != nil {
		return 0, nil, err
	}
	n := len(m.Frames)
	if n < 2 || len(m.Frames[n-2]) != 8 {
		return 0, nil, errors.New("a message has no sequence number: is this the port of the KV events?")
	}
	return binary.BigEndian.Uint64(m.Frames[n-2]), m.Frames[n-1], nil
}
