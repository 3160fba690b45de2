package p2p

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// twoRanks is a fake group of two ranks without any view change, as rank 0 sees it.
type twoRanks struct{ Process }

type lostRanks []int

func (l lostRanks) Error() string { return fmt.Sprint("lost ", []int(l)) }

func (twoRanks) Now() time.Duration                               { return 0 }
func (twoRanks) Size() int                                        { return 2 }
func (twoRanks) Version() *collectives.Version                    { return &collectives.Version{Epoch: 1} }
func (twoRanks) Epoch() (uint64, error)                           { return 1, nil }
func (twoRanks) Losses() []Loss                                   { return nil }
func (twoRanks) Closed() error                                    { return nil }
func (twoRanks) Aborted() error                                   { return nil }
func (twoRanks) LossError(r []int, _ uint64, _ string) error      { return lostRanks(r) }
func (twoRanks) LossEpoch(error) uint64                           { return 0 }
func (twoRanks) Began(flight.Call, time.Duration) telemetry.Local { return telemetry.Local{} }
func (twoRanks) Ended(telemetry.Local, error)                     {}
func (twoRanks) WaitBegan() uint64                                { return 0 }
func (twoRanks) WaitEnded(time.Duration)                          {}
func (twoRanks) ShowWait(Wait)                                    {}
func (twoRanks) Member(rank int) (collectives.Member, bool) {
	return collectives.Member{Rank: rank, Slot: rank, Inc: 1, Send: func(*device.Frame) error { return nil }}, true
}

func newMailbox() *Mailbox {
	return New(Config{Slots: []int{0, 1}, Timeout: time.Minute, Group: twoRanks{}, Process: twoRanks{}, Observer: twoRanks{}}, 1)
}

// holds returns the bytes that are held for a rank, and checks the window's accounting.
func holds(t *testing.T, p *Mailbox, rank int) uint64 {
	t.Helper()
	require.NoError(t, p.Audit(rank))
	return p.Usage(rank).Held
}

// receive receives a message from rank 1 that has already arrived.
func receive(t *testing.T, p *Mailbox, into []byte, tag uint32) {
	t.Helper()
	c, err := p.NewCall(ops.Recv, into, 1, tag)
	require.NoError(t, err)
	_, err = c.Run(t.Context())
	require.NoError(t, err)
}

// At most Window bytes are kept from the earlier incarnations of a rank. The newest ones are kept, each completely or not at all. The live
// incarnation has its own window.
func TestWindowOfOldIncarnations(t *testing.T) {
	p := newMailbox()
	in := &p.flows[1].in
	var sent uint64
	part := func(inc, tag uint32, n, total int) { // delivers the first n bytes of a message
		if in.inc != inc {
			sent = 0
		}
		sent += uint64(total) + MessageCost
		f := &device.Frame{Payload: make([]byte, n)}
		f.Inc, f.Tag, f.Seq, f.Total, f.Length = inc, tag, sent, uint64(total), uint32(n)
		p.Frame(1, f)
	}
	bytes := func() (n uint64) {
		p.mu.Lock()
		defer p.mu.Unlock()
		for k, q := range p.unexpected {
			for _, m := range q {
				if k.rank == 1 {
					n += cost(m)
				}
			}
		}
		require.Equal(t, n, in.held+in.heldOld)
		return n
	}
	const quarter = Window/4 - MessageCost
	for inc := uint32(1); inc <= 6; inc++ {
		for range 3 {
			part(inc, 1, quarter, quarter)
		}
		part(inc, 2+inc%2, 1, quarter) // the rest of this message never arrives
		require.EqualValues(t, Window, holds(t, p, 1))
		require.LessOrEqual(t, bytes(), uint64(2*Window))
	}
	require.EqualValues(t, 3*Window/4, in.heldOld, "of the last one that has died, without what was not whole")
	for _, m := range p.unexpected[key{1, 1}] {
		require.Contains(t, []uint32{5, 6}, m.inc)
	}

	// Incarnations that fit in the window together all stay, and their messages are received in order.
	for inc := uint32(7); inc <= 9; inc++ {
		part(inc, 4, 10, 10)
	}
	require.EqualValues(t, 3*Window/4+3*(10+MessageCost), bytes(), "the sixth and all after it")
	for range 3 {
		receive(t, p, make([]byte, quarter), 1)
	}
	for range 3 {
		receive(t, p, make([]byte, 10), 4)
	}
	require.Zero(t, bytes())
	require.Empty(t, p.unexpected)
}

// Cancelled messages, lost ones, and those from an old version or a replaced incarnation leak no room in the window.
func TestWindowAccounting(t *testing.T) {
	p := newMailbox()
	part := func(inc uint32, tag uint32, sent uint64, off, n, total int) {
		f := &device.Frame{Payload: make([]byte, n)}
		f.Inc, f.Tag, f.Seq, f.Offset, f.Total, f.Length, f.Version = inc, tag, sent, uint64(off), uint64(total), uint32(n), 5
		p.Frame(1, f)
	}
	flag := func(inc uint32, flags uint8, sent, taken uint64) {
		f := &device.Frame{}
		f.Inc, f.Flags, f.Seq, f.Completed = inc, flags, sent, taken
		p.Frame(1, f)
	}
	taken := func() uint64 { in := &p.flows[1].in; return in.sent - in.held }
	const c = MessageCost
	part(1, 1, 100+c, 0, 60, 100)
	require.EqualValues(t, 100+c, holds(t, p, 1))
	flag(1, FlagCancel, 100+c, 0)
	part(1, 1, 100+c, 60, 40, 100) // the rest of this message never arrives
	require.Zero(t, holds(t, p, 1))
	require.Empty(t, p.unexpected)
	require.EqualValues(t, 100+c, taken())

	part(1, 1, 200+2*c, 0, 60, 100)
	part(1, 2, 230+3*c, 0, 30, 30) // another message begins, with another tag
	require.EqualValues(t, 30+c, holds(t, p, 1))
	require.EqualValues(t, 200+2*c, taken())
	part(1, 2, 1230+5*c, 0, 30, 30) // the count shows that a message before this one was lost
	require.EqualValues(t, 60+2*c, holds(t, p, 1))
	require.EqualValues(t, 1170+3*c, taken())

	p.Resume(6, func() {})
	require.Zero(t, holds(t, p, 1))
	part(1, 2, 1330+6*c, 0, 100, 100) // a message from an old version
	require.Zero(t, holds(t, p, 1))
	require.EqualValues(t, 1330+6*c, taken())

	p.minEpoch = 0
	part(1, 3, 1430+7*c, 0, 100, 100)
	part(1, 3, 1530+8*c, 0, 50, 100)
	part(2, 3, 100+c, 0, 100, 100) // a message from the next incarnation
	require.EqualValues(t, 100+c, holds(t, p, 1))
	require.Len(t, p.unexpected[key{1, 3}], 2, "whole ones of the dead can be received")
	part(1, 3, 1630+9*c, 0, 100, 100)
	require.Len(t, p.unexpected[key{1, 3}], 2)
	flag(2, FlagAsk, 100+c, 0)
	require.True(t, p.flows[1].in.asked)
	for range 2 {
		receive(t, p, make([]byte, 100), 3)
	}
	require.Zero(t, holds(t, p, 1))
	require.False(t, p.flows[1].in.asked)
	require.EqualValues(t, 100+c, taken())

	out := &p.flows[1].out
	out.inc, out.sent = 4, 1000
	flag(3, FlagCredit, 0, 500)
	require.Zero(t, out.credit, "of another process")
	flag(4, FlagCredit, 0, 500)
	flag(4, FlagCredit, 0, 400)
	flag(4, FlagCredit, 0, 1001)
	require.EqualValues(t, 500, out.credit)
}

// A rank is evicted while this one sends to it, and its link is closed before the group has the next version. The send must report an
// ordinary loss.
func TestSendToAnEvictedRankReportsALoss(t *testing.T) {
	p := newMailbox()
	c, err := p.NewCall(ops.Send, nil, 1, 0)
	require.NoError(t, err)
	c.dst = collectives.Member{Rank: 1, Slot: 1, Inc: 7, Send: func(*device.Frame) error {
		return fmt.Errorf("%w: rank 1 was dropped from the group", device.ErrClosed)
	}}
	require.Equal(t, lostRanks{1}, c.sendFrame(t.Context(), &device.Frame{}, true))
}
