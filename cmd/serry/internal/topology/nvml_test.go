//go:build linux && cgo && !nonvml

package topology

import (
	"debug/elf"
	"fmt"
	"strings"
	"testing"

	"github.com/NVIDIA/go-nvml/pkg/nvml"
	"github.com/NVIDIA/go-nvml/pkg/nvml/mock/dgxa100"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/nvlink"
	"github.com/serry-project/serry/internal/hardware/hardwaretest"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// mockHost returns eight GPUs at the addresses of hardwaretest.EightGPUs. Each has 12 NVLinks, of which the last one of GPU 3 is down.
func mockHost(t *testing.T, remote nvml.IntNvLinkDeviceType) *dgxa100.Server {
	pci := func(i int) (p nvml.PciInfo, _ nvml.Return) {
		_, err := fmt.Sscanf(hardwaretest.GPUAddress(i), "%x:%x:%x", &p.Domain, &p.Bus, &p.Device)
		require.NoError(t, err)
		return p, nvml.SUCCESS
	}
	server := dgxa100.New()
	for i, device := range server.Devices {
		d := device.(*dgxa100.Device)
		d.GetPciInfoFunc = func() (nvml.PciInfo, nvml.Return) { return pci(i) }
		d.GetNvLinkRemotePciInfoFunc = func(int) (nvml.PciInfo, nvml.Return) { return pci(i ^ 1) }
		d.GetNvLinkRemoteDeviceTypeFunc = func(int) (nvml.IntNvLinkDeviceType, nvml.Return) { return remote, nvml.SUCCESS }
		d.GetNvLinkStateFunc = func(link int) (nvml.EnableState, nvml.Return) {
			switch {
			case link >= 12:
				return 0, nvml.ERROR_INVALID_ARGUMENT
			case link == 11 && i == 3:
				return nvml.FEATURE_DISABLED, nvml.SUCCESS
			}
			return nvml.FEATURE_ENABLED, nvml.SUCCESS
		}
	}
	return server
}

func TestNVLinks(t *testing.T) {
	hardwaretest.EightGPUs(t)
	for remote, want := range map[nvml.IntNvLinkDeviceType]string{
		nvml.NVLINK_DEVICE_TYPE_SWITCH: "\nGPU0 X NV12 NV12 NV11 NV12 NV12 NV12 NV12 PIX* PXB NODE NODE SYS SYS SYS SYS 0\n",
		nvml.NVLINK_DEVICE_TYPE_GPU:    "\nGPU0 X NV12 NODE NODE SYS SYS SYS SYS PIX* PXB NODE NODE SYS SYS SYS SYS 0\n",
	} {
		r := &Report{Host: sysfs.Host()}
		var err error
		r.GPUs, err = nvlink.Query(mockHost(t, remote))
		require.NoError(t, err)
		r.Usable = r.NICNames()
		r.NumberGPUs("")
		require.NoError(t, r.rank())
		require.Contains(t, textOf(t, r), want)
		require.Contains(t, textOf(t, r), "A100-SXM4-40GB, cuda:7\n")
	}
}

func TestNVMLFailures(t *testing.T) {
	_, err := nvlink.Query(nvml.New(nvml.WithLibraryPath(t.TempDir() + "/missing.so")))
	require.ErrorIs(t, err, nvml.ERROR_LIBRARY_NOT_FOUND)

	server := mockHost(t, nvml.NVLINK_DEVICE_TYPE_SWITCH)
	failure, handle := nvml.ERROR_NO_PERMISSION, server.DeviceGetHandleByIndexFunc
	server.DeviceGetHandleByIndexFunc = func(i int) (nvml.Device, nvml.Return) {
		if i == 2 {
			return nil, failure
		}
		return handle(i)
	}
	gpus, err := nvlink.Query(server)
	require.NoError(t, err)
	require.Len(t, gpus, 7)
	failure = nvml.ERROR_GPU_IS_LOST
	_, err = nvlink.Query(server)
	require.ErrorContains(t, err, "GPU 2")
}

// An undefined symbol would keep the command from starting under LD_BIND_NOW.
func TestNoUndefinedNVMLSymbols(t *testing.T) {
	exe, err := elf.Open("/proc/self/exe")
	require.NoError(t, err)
	defer exe.Close()
	symbols, err := exe.DynamicSymbols()
	require.NoError(t, err)
	for _, s := range symbols {
		if strings.HasPrefix(s.Name, "nvml") && s.Section == elf.SHN_UNDEF {
			t.Errorf("add to device/nvlink/nvml_functions.h: FORWARD(%s)", s.Name)
		}
	}
}
