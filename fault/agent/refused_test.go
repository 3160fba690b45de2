//go:build linux

package agent

import (
	"errors"
	"testing"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/mesh"

	"github.com/stretchr/testify/require"
)

// leaver is a Host that records that it has left.
type leaver struct {
	*owner
	left int
}

func (l *leaver) Left(bool) { l.left++ }

// A member refuses connections from a process that it has evicted. If that process is a joiner that never learned of its admission or its
// eviction, it stops asking. If it was leaving, it counts as having left.
func TestRefused(t *testing.T) {
	a, b := start(t), start(t)
	p := link(t, a, b)
	var said fault.Msg
	a.Asking(func(_ mesh.Nonce, m fault.Msg) { said = m })
	a.on(func() { a.Refused(p, errors.New("unknown here")) })
	require.IsType(t, fault.Refused{}, said)
	require.Contains(t, said.(fault.Refused).Reason, "unknown here; this process was admitted, but evicted before it could start: restart it")

	a.begin(t, member(t, b, 1)) // the agent starts without having seen the refusal
	a.on(func() {})
	require.NotEmpty(t, a.o.over)
	require.ErrorContains(t, <-a.o.over, "unknown here")

	a, b = start(t), start(t)
	p = link(t, a, b)
	a.begin(t, member(t, b, 1))
	l := &leaver{owner: a.o}
	a.on(func() {
		a.host = l
		a.Step(fault.Leave{})
	})
	require.Zero(t, l.left, "the other one has not agreed")
	a.on(func() { a.Refused(p, errors.New("unknown here")) })
	require.Equal(t, 1, l.left)
	require.Empty(t, a.o.over)
}

// The members would wait for a joiner that ignored its Welcome.
func TestUndecodableAnswerEndsTheJoin(t *testing.T) {
	a, b := start(t), start(t)
	p := link(t, a, b)
	var said fault.Msg
	a.Asking(func(_ mesh.Nonce, m fault.Msg) { said = m })
	a.on(func() { a.Frame(p, &device.Frame{Header: wire.Header{Kind: wire.KindControl}, Payload: []byte{0, 0}}) })
	require.IsType(t, fault.Refused{}, said)
	require.Contains(t, said.(fault.Refused).Reason, "cannot decode the answer")
}
