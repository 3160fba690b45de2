package gputest

import (
	"context"
	"encoding/binary"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// Alloc returns n bytes of device memory, like a user's tensor. They are freed when the test ends.
func Alloc(t testing.TB, d *gpu.Device, n int) []byte {
	t.Helper()
	b, err := d.Alloc(max(n, 1))
	require.NoError(t, err)
	t.Cleanup(func() { d.Free(b) })
	return b[:n]
}

// NewStream returns a stream that is closed when the test ends.
func NewStream(t testing.TB, d *gpu.Device) gpu.Stream {
	t.Helper()
	s, err := d.NewStream()
	require.NoError(t, err)
	t.Cleanup(s.Close)
	return s
}

// Upload returns a copy of b in new device memory. The copy is complete.
func Upload(t testing.TB, d *gpu.Device, b []byte) []byte {
	t.Helper()
	dst := Alloc(t, d, len(b))
	require.NoError(t, Copy(dst, b))
	return dst
}

// Download returns what device memory holds now. It waits for no other stream.
func Download(t testing.TB, b []byte) []byte {
	t.Helper()
	dst := make([]byte, len(b))
	require.NoError(t, Copy(dst, b))
	return dst
}

// Copy copies between any two kinds of memory on a stream of its own, and waits for that.
func Copy(dst, src []byte) error {
	d, err := gpu.Locate(dst)
	if d == nil && err == nil {
		d, err = gpu.Locate(src)
	}
	if err != nil {
		return err
	}
	if d == nil {
		copy(dst, src)
		return nil
	}
	s, err := d.NewStream()
	if err != nil {
		return err
	}
	defer s.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return s.CopyAndWait(ctx, dst, src)
}

// Expandable returns an address range like one of torch's expandable segments. It consists of the given number of 2 MiB allocations, which
// are mapped back to back and cannot be exported. The capacity includes a further 2 MiB that are reserved but not mapped.
func Expandable(t testing.TB, d *gpu.Device, pieces int) []byte {
	t.Helper()
	const piece = 2 << 20
	size := uint64(pieces) * piece
	// A CUmemAllocationProp for RDMA-capable memory on d, and a CUmemAccessDesc for reading and writing.
	properties, access := words(1, 1|uint64(d.Ordinal)<<32, 0, 1<<8), words(1|uint64(d.Ordinal)<<32, 3)
	out := words(0)
	must(t, d, "cuMemAddressReserve", out, size+piece, 0, 0, 0)
	start := binary.NativeEndian.Uint64(out)
	for i := range uint64(pieces) {
		must(t, d, "cuMemCreate", out, piece, properties, 0)
		handle := binary.NativeEndian.Uint64(out)
		must(t, d, "cuMemMap", start+i*piece, piece, 0, handle, 0)
		must(t, d, "cuMemRelease", handle)
	}
	must(t, d, "cuMemSetAccess", start, size, access, 1)
	t.Cleanup(func() {
		Call(d, "cuCtxSynchronize")
		Call(d, "cuMemUnmap", start, size)
		Call(d, "cuMemAddressFree", start, size+piece)
	})
	return gpu.Bytes(start, int(size+piece))[:size]
}

// Backing returns the host's view of simulated device memory, for simulated NICs. It returns nil if b is not all mapped device memory.
func Backing(b []byte) []byte {
	if Real() || !gpu.Loaded() {
		return nil
	}
	return gpu.Bytes(call("serry_test_backing", gpu.Address(b), uint64(len(b))), len(b))
}
