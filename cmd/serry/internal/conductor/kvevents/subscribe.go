package kvevents

import (
	"context"
	"encoding/binary"
	"errors"
	"math"
	"time"

	"github.com/go-zeromq/zmq4"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/prefix"
)

const (
	redialDelay = 500 * time.Millisecond
	endOfReplay = math.MaxUint64
)

// Sink gets what a subscription learns, from one goroutine.
type Sink interface {
	// Reset says that the events so far no longer describe the cache. Further events follow only if connected is set.
	Reset(connected bool)
	Apply(events []prefix.Event)
	// Gap reports missing batches, and whether a replay supplied all of them.
	Gap(recovered bool)
	// Failed reports why a connection or a batch was given up.
	Failed(err error)
}

// Subscribe follows the publisher at address until ctx ends, and reconnects as needed. If replay is not empty, it is the address
// at which the engine repeats recent batches: they rebuild the cache's state after a connection, and fill gaps.
func Subscribe(ctx context.Context, address, replay string, sink Sink) {
	for {
		err := (&subscription{replayAddress: replay, sink: sink}).run(ctx, address)
		if ctx.Err() != nil {
			return
		}
		sink.Failed(err)
		select {
		case <-time.After(redialDelay):
		case <-ctx.Done():
			return
		}
	}
}

type subscription struct {
	replayAddress string
	sink          Sink
	decoder       Decoder
	next          uint64 // the sequence number that is expected
	lost          bool   // batches were skipped
}

func (s *subscription) run(ctx context.Context, address string) error {
	live, err := dial(ctx, address, zmq4.Sub)
	if err != nil {
		return err
	}
	defer live.close()
	if err := live.SendMsg(zmq4.NewMsg([]byte{1})); err != nil { // subscribes to all topics
		return err
	}
	s.sink.Reset(true) // the engine may be a new one
	defer s.sink.Reset(false)
	s.replay(ctx)
	for {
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
}

// apply passes a batch on, unless a replay has already done so. After missing batches the sink starts again, since they may
// have removed any block. An event that is not understood is only left out: more like it will come, and would keep the index empty.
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

func (s *subscription) replay(ctx context.Context) {
	if s.replayAddress == "" {
		return
	}
	if err := s.request(ctx); err != nil && ctx.Err() == nil {
		s.sink.Failed(err)
	}
}

func (s *subscription) request(ctx context.Context) error {
	c, err := dial(ctx, s.replayAddress, zmq4.Dealer)
	if err != nil {
		return err
	}
	defer c.close()
	if err := c.SendMsg(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, s.next))); err != nil {
		return err
	}
	for {
		_ = c.tcp.SetDeadline(time.Now().Add(timeout))
		sequence, payload, err := receive(c)
		if err != nil || sequence == endOfReplay {
			return err
		}
		s.apply(sequence, payload)
	}
}

// receive returns the last two frames of the next message. Those before them are a delimiter or a topic.
func receive(s *socket) (sequence uint64, payload []byte, err error) {
	m, err := s.RecvMsg()
	for err == nil && m.Type == zmq4.CmdMsg {
		m, err = s.RecvMsg()
	}
	if err != nil {
		return 0, nil, err
	}
	n := len(m.Frames)
	if n < 2 || len(m.Frames[n-2]) != 8 {
		return 0, nil, errors.New("a message has no sequence number: is this the port of the KV events?")
	}
	return binary.BigEndian.Uint64(m.Frames[n-2]), m.Frames[n-1], nil
}
