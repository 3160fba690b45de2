package sysfs

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
)

const pciDevices = "sys/bus/pci/devices"

// Translated reports whether an IOMMU translates the DMA of the device with this PCI address.
func Translated(address string) bool {
	return strings.HasPrefix(read(pciDevices, address, "iommu_group", "type"), "DMA")
}

// Redirects reports whether Access Control Services make a PCIe port send peer-to-peer traffic up to the root complex. Only the root user
// can read that setting, so known may be false.
func Redirects(address string) (redirects, known bool) {
	const (
		firstExtended = 0x100 // the offset of the first extended capability
		acs           = 0x000d
		redirect      = 1<<2 | 1<<3 // the control register's bits for redirecting requests and completions
	)
	config, _ := os.ReadFile(filepath.Join(root, pciDevices, address, "config"))
	for at, steps := firstExtended, 0; at >= firstExtended && at+8 <= len(config) && steps < len(config)/4; steps++ {
		header := binary.LittleEndian.Uint32(config[at:])
		if header&0xffff == acs {
			return binary.LittleEndian.Uint16(config[at+6:])&redirect != 0, true
		}
		at = int(header>>20) &^ 3
	}
	return false, len(config) >= firstExtended
}
