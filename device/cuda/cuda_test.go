package cuda_test

import (
	"runtime"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/cuda"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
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

func TestCopyKeepsItsSourceAlive(t *testing.T) {
	gputest.Use(t)
	d, err := cuda.Open(0)
	require.NoError(t, err)
	first := gputest.Open(t, 0)
	dst, s := gputest.Alloc(t, first, 1<<20), gputest.NewStream(t, first)
	release := gputest.Hold(t, s)
	source, done := make(chan weak.Pointer[byte]), make(chan error, 1)
	go func() {
		src := make([]byte, len(dst))
		source <- weak.Make(&src[0])
		done <- d.Copy(cuda.WithStream(t.Context(), s.Handle()), dst, src)
	}()
	src := <-source
	for range 5 {
		time.Sleep(10 * time.Millisecond)
		runtime.GC()
	}
	require.NotNil(t, src.Value(), "the source was collected before the copy ran")
	release()
	require.NoError(t, <-done)
}
