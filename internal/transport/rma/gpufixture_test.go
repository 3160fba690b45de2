package rma

import (
	"bytes"
	"encoding/binary"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/devicetest"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

// gpuMemory allocates the memory of a test. It is made before the test's target, so that it is freed after that has ended.
type gpuMemory struct {
	t    *testing.T
	free []func()
}

func newGPUMemory(t *testing.T) *gpuMemory {
	gputest.Use(t)
	m := &gpuMemory{t: t}
	t.Cleanup(func() {
		for _, free := range m.free {
			free()
		}
	})
	return m
}

// tensor returns content in the middle of an allocation, as torch's caching allocator would place it.
func (m *gpuMemory) tensor(d *gpu.Device, content []byte) []byte {
	block, err := d.Alloc(len(content) + 1024)
	require.NoError(m.t, err)
	m.free = append(m.free, func() { d.Free(block) })
	m.copy(block[512:][:len(content)], content)
	return block[512:][:len(content)]
}

// shared returns content in cuMemCreate memory.
func (m *gpuMemory) shared(d *gpu.Device, content []byte) []byte {
	block, err := d.Create(len(content) + 256)
	require.NoError(m.t, err)
	m.free = append(m.free, block.Close)
	m.copy(block.Bytes[256:][:len(content)], content)
	return block.Bytes[256:][:len(content)]
}

func (m *gpuMemory) copy(dst, src []byte) {
	to, _ := gpu.Locate(dst)
	if from, _ := gpu.Locate(src); to == nil && from == nil {
		copy(dst, src)
	} else {
		require.NoError(m.t, gputest.Copy(dst, src))
	}
}

// place has the suite use two kinds of memory: "host", "tensor" or "shared".
func (m *gpuMemory) place(target devicetest.Target, local, region string) devicetest.Target {
	on := func(kind string, ordinal int) func([]byte) []byte {
		d := gputest.Open(m.t, ordinal)
		return map[string]func([]byte) []byte{
			"tensor": func(b []byte) []byte { return m.tensor(d, b) }, "shared": func(b []byte) []byte { return m.shared(d, b) },
		}[kind]
	}
	target.Local, target.Region, target.Copy = on(local, 0), on(region, 1), m.copy
	return target
}

// oneHost is a target and an initiator on one host.
type oneHost struct {
	*target
	memory *gpuMemory
	remote *Remote
}

func newOneHost(t *testing.T, transport string) *oneHost {
	p := &oneHost{memory: newGPUMemory(t)}
	p.target = newTarget(t, Options{})
	p.remote = NewRemote(p.route(transport), Options{})
	t.Cleanup(func() { _ = p.remote.Close() })
	return p
}

// exchangeGPU reads a region into local memory and writes other bytes back, and returns what the driver has counted for that.
func exchangeGPU(m *gpuMemory, r device.Remote, key device.Key, local, region []byte) (read, write gputest.Counters) {
	m.t.Helper()
	counted := func(op device.Op, from, to []byte) gputest.Counters {
		want, got := random(len(from)), make([]byte, len(from))
		m.copy(from, want)
		before := gputest.Counts()
		require.NoError(m.t, do(m.t, r, op, key, local))
		counts := gputest.Since(before)
		m.copy(got, to)
		require.True(m.t, bytes.Equal(want, got), "the bytes of operation %d differ", op)
		return counts
	}
	return counted(device.Read, region, local), counted(device.Write, local, region)
}

// gpuDirect is the kernel's side of GPUDirect RDMA for simulated adapters.
type gpuDirect struct {
	noPeermem, noDMABuf bool
	byPeermem, byDMABuf atomic.Int32
}

func (g *gpuDirect) register(m rdma.GPUMemory) ([]byte, error) {
	switch {
	case !m.DMABuf && g.noPeermem:
		return nil, unix.EFAULT
	case !m.DMABuf:
		g.byPeermem.Add(1)
		return gputest.Backing(m.Bytes), nil
	case g.noDMABuf:
		return nil, unix.EOPNOTSUPP
	}
	var file [16]byte // the address and size that the test driver has exported
	if _, err := unix.Pread(m.FD, file[:], 0); err != nil {
		return nil, err
	}
	if uint64(m.Offset+len(m.Bytes)) > binary.LittleEndian.Uint64(file[8:]) {
		return nil, errors.New("the range is outside the DMA-BUF")
	}
	g.byDMABuf.Add(1)
	return gputest.Backing(gpu.Bytes(binary.LittleEndian.Uint64(file[:])+uint64(m.Offset), len(m.Bytes))), nil
}
