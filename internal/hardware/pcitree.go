package hardware

import (
	"bytes"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	textunicode "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// PCITree is NCCL's topology file: the positions of switches and devices, by their addresses in lower case. Clouds supply one where
// a virtual machine does not show the real tree. A nil PCITree lists nothing.
type PCITree map[string]PCI

// maxTreeDepth limits the number of switches above a device.
const maxTreeDepth = 16

// xmlDevice is a <pci> element of NCCL's topology file.
type xmlDevice struct {
	Address  string      `xml:"busid,attr"`
	Children []xmlDevice `xml:"pci"`
}

// ParsePCITree reads the file that NCCL_TOPO_FILE names.
func ParsePCITree(data []byte) (PCITree, error) {
	if len(data) > MaxMatrixBytes {
		return nil, errors.New("it is larger than 1 MiB")
	}
	data, _, err := transform.Bytes(textunicode.BOMOverride(textunicode.UTF8.NewDecoder()), data)
	if err != nil {
		return nil, err
	}
	var system struct {
		XMLName xml.Name `xml:"system"`
		CPUs    []struct {
			Node    *int        `xml:"numaid,attr"`
			Devices []xmlDevice `xml:"pci"`
		} `xml:"cpu"`
	}
	d := xml.NewDecoder(bytes.NewReader(data))
	d.CharsetReader = func(_ string, r io.Reader) (io.Reader, error) { return r, nil } // all that is read is ASCII
	if err := d.Decode(&system); err != nil {
		return nil, fmt.Errorf(`want XML such as <system><cpu numaid="0"><pci busid="0001:00:00.0"/></cpu></system>: %w`, err)
	}
	tree := PCITree{}
	for _, cpu := range system.CPUs {
		if cpu.Node == nil {
			return nil, errors.New("a <cpu> has no numaid")
		}
		if err := tree.add(cpu.Devices, PCI{Node: max(*cpu.Node, Unknown), Root: CPULocation(*cpu.Node)}); err != nil {
			return nil, err
		}
	}
	return tree, nil
}

// add adds devices and their descendants to the tree. parent has no Address if it is a CPU.
func (t PCITree) add(devices []xmlDevice, parent PCI) error {
	for _, d := range devices {
		address := strings.ToLower(strings.TrimSpace(d.Address))
		if address == "" {
			return errors.New("a <pci> has no busid")
		}
		if len(parent.Bridges) > 2*maxTreeDepth {
			return fmt.Errorf("%s is below more than %d switches", address, maxTreeDepth)
		}
		t[address] = below(parent, address)
		if err := t.add(d.Children, t[address]); err != nil {
			return err
		}
	}
	return nil
}

// below returns the position of a device that is attached to parent. The file does not list ports, so below makes up a port that is named
// after the device.
func below(parent PCI, address string) PCI {
	bridges := slices.Clone(parent.Bridges)
	if parent.Address != "" {
		bridges = append(bridges, parent.Address)
	}
	return PCI{Address: address, Node: parent.Node, Root: parent.Root, Bridges: append(bridges, "port of "+address)}
}

// Place corrects a position from sysfs according to the file. A device that is not listed is placed below its nearest listed bridge,
// because some files list only the NICs. If none of its bridges is listed either, it keeps its position.
func (t PCITree) Place(p PCI) PCI {
	if listed, ok := t[p.Address]; ok {
		return listed
	}
	for _, address := range slices.Backward(p.Bridges) {
		if bridge, ok := t[address]; ok {
			return below(bridge, p.Address)
		}
	}
	return p
}
