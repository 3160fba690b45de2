package cuda_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/cuda"
	"github.com/serry-project/serry/internal/gpu/gputest"
)

func TestCopiesFollowTheStreamOfTheContext(t *testing.T) {
	gputest.Use(t)
	n, err := cuda.Available()
	require.NoError(t, err)
	_, err = cuda.Open(n)
	require.ErrorContains(t, err, "CUDA_VISIBLE_DEVICES")
	d, err := cuda.Open(n - 1)
	require.NoError(t, err)
	b, err := d.Alloc(5)
	require.NoError(t, err)
	defer d.Free(b)
	s, err := d.NewStream()
	require.NoError(t, err)
	defer s.Close()

	want, got := []byte("hello"), make([]byte, 5)
	require.NoError(t, s.Copy(b, want))
	ctx := cuda.WithStream(t.Context(), s.Handle())
	require.NoError(t, d.Copy(ctx, got, cuda.Bytes(cuda.Address(b), 5)))
	require.Equal(t, want, got)
	require.ErrorContains(t, d.Copy(ctx, got[:4], b), "cannot copy 5 bytes into 4")
	_, err = d.Alloc(1 << 45)
	require.ErrorIs(t, err, cuda.ErrOutOfMemory)
}
