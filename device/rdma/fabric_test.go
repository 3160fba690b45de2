//go:build linux && cgo

package rdma_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestLibfabric(t *testing.T) {
	long.Slow(t)
	s := rdma.Discover(rdma.Config{Provider: "tcp", Devices: "=lo"})
	if s.Absent != nil {
		t.Skip(s.Absent)
	}
	require.Len(t, s.Adapters, 1, "%v", s.Problems)
	a := s.Adapters[0]
	require.Equal(t, rdma.Port{Device: "lo", Number: 1, Fabric: rdma.EFA}, a.Port())
	t.Run("Offsets", func(t *testing.T) {
		runSuite(t, pair{a: a, b: a, libfabric: true})
	})
	t.Run("ProviderKeys", func(t *testing.T) {
		a := rdma.WithProviderKeys(a)
		b := newBench(t, pair{a: a, b: a})
		m := b.register(b.near, random(1), device.RemoteRead)
		require.Equal(t, rdma.VirtualAddress(m.bytes), m.Addr)
		runSuite(t, pair{a: a, b: a, libfabric: true})
	})

	s = rdma.Discover(rdma.Config{Provider: "no such"})
	require.Empty(t, s.Adapters)
	require.Len(t, s.Problems, 1)
	require.ErrorContains(t, s.Problems[0], `no provider "no such"`)
}
