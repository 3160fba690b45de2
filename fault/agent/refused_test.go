//go:build linux

package agent

import (
	"errors"
	"testing"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"

	"github.com/stretchr/testify/require"
)

// leaver writes down that it has left.
type leaver struct {
	*owner
	left int
}

func (l *leaver) Left(bool) { l.left++ }

// TestRefused: a member refuses the links of a process that it has dropped. Who was let in and dropped before it heard of either
// is refused, and does not ask on for ever (serry sim, seed 102554, mended in 8509840); who was leaving has left (mended in
// 954713f).
func TestRefused(t *testing.T) {
	a, b := start(t), start(t)
	p := link(t, a, b)
	var said fault.Msg
	a.Asking(func(_ mesh.Nonce, m fault.Msg) { said = m })
	a.on(func() { a.Refused(p, errors.New("unknown here")) })
	require.IsType(t, fault.Refused{}, said)
	require.Contains(t, said.(fault.Refused).Reason, "unknown here; this process was admitted, but evicted before it could start: restart it")

	a.begin(t, member(t, b, 1)) // it did not look at the answer: seed 44019351 with 12 faults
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
