package pg

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

func TestAllocTakesNoRoomFromGroups(t *testing.T) {
	const room = 8 << 20
	ws := worlds(t, 2, Config{ArenaBytes: room})
	all(t, ws, func(w *World) error {
		b, err := w.Alloc(room)
		if err != nil {
			return err
		}
		defer w.Free(b)
		g, err := w.Sub(t.Context(), []int{0, 1}, Options{Mode: Raise})
		if err != nil {
			return err
		}
		x := Buffer{Data: b[:1<<20], DType: dtype.U8}
		copy(b, bytes.Repeat([]byte{1}, len(x.Data)))
		for range 6 {
			if _, err := g.AllReduce(t.Context(), x, x, Sum); err != nil {
				return err
			}
		}
		if n := bytes.Count(x.Data, []byte{64}); n != len(x.Data) {
			return fmt.Errorf("%d of %d sums are right", n, len(x.Data))
		}
		return nil
	})
	b, err := ws[0].Alloc(room)
	require.NoError(t, err)
	defer ws[0].Free(b)
	require.Equal(t, room, bytes.Count(b, []byte{0}))
	_, err = ws[0].Alloc(1)
	require.ErrorAs(t, err, new(*collectives.ErrNoRoom))
}
