//go:build linux && cgo && !nonvml

package nvlink

/*
#cgo CFLAGS: -D_GNU_SOURCE
#cgo LDFLAGS: -ldl
#include <dlfcn.h>
#include <stdint.h>

// go-nvml loads the library with dlopen, but leaves its functions undefined for lazy binding to resolve. Under LD_BIND_NOW, -z now
// or musl, a program would not start. These hidden definitions look a function up when it is called. They pass on ten integers
// or pointers, which is enough for a program that uses go-nvml itself, too.
typedef intptr_t word;
typedef word function(word, word, word, word, word, word, word, word, word, word);
enum { function_not_found = 13 }; // NVML_ERROR_FUNCTION_NOT_FOUND

#define FORWARD(name) \
	__attribute__((visibility("hidden"))) word name(word a, word b, word c, word d, word e, word f, word g, word h, word i, word j) { \
		function *real = (function *)dlsym(RTLD_DEFAULT, #name); \
		return real ? real(a, b, c, d, e, f, g, h, i, j) : function_not_found; \
	}
#include "nvml_functions.h"
*/
import "C"

import (
	"fmt"

	"github.com/NVIDIA/go-nvml/pkg/nvml"

	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// GPUs returns all GPUs of this host with their NVLinks, including those that CUDA_VISIBLE_DEVICES hides.
func GPUs() ([]hardware.GPU, error) { return Query(nvml.New()) }

// Query is like GPUs, but uses the given NVML library.
func Query(lib nvml.Interface) ([]hardware.GPU, error) {
	if ret := lib.Init(); ret != nvml.SUCCESS {
		return nil, fmt.Errorf("NVML does not start (%w)", ret)
	}
	defer lib.Shutdown()
	count, ret := lib.DeviceGetCount()
	if ret != nvml.SUCCESS {
		return nil, fmt.Errorf("NVML cannot count the GPUs (%w)", ret)
	}
	gpus := []hardware.GPU{}
	for i := range count {
		device, ret := lib.DeviceGetHandleByIndex(i)
		if ret == nvml.ERROR_NO_PERMISSION {
			continue
		}
		var pci nvml.PciInfo
		if ret == nvml.SUCCESS {
			pci, ret = device.GetPciInfo()
		}
		if ret != nvml.SUCCESS {
			return nil, fmt.Errorf("NVML cannot query GPU %d (%w)", i, ret)
		}
		g := hardware.GPU{Index: i, PCI: sysfs.Position(address(pci)), NVLinks: map[string]int{}}
		g.Name, _ = device.GetName()
		g.UUID, _ = device.GetUUID()
		countLinks(&g, device)
		gpus = append(gpus, g)
	}
	return gpus, nil
}

func countLinks(g *hardware.GPU, device nvml.Device) {
	for link := range nvml.NVLINK_MAX_LINKS {
		if state, ret := device.GetNvLinkState(link); ret != nvml.SUCCESS || state != nvml.FEATURE_ENABLED {
			continue
		}
		if remote, ret := device.GetNvLinkRemoteDeviceType(link); ret == nvml.SUCCESS && remote == nvml.NVLINK_DEVICE_TYPE_SWITCH {
			g.SwitchLinks++
		} else if pci, ret := device.GetNvLinkRemotePciInfo(link); ret == nvml.SUCCESS {
			g.NVLinks[address(pci)]++
		}
	}
}

// address returns a PCI address as sysfs writes it.
func address(pci nvml.PciInfo) string {
	return fmt.Sprintf("%04x:%02x:%02x.0", pci.Domain, pci.Bus, pci.Device)
}
