package sysfs

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/hardware"
)

// Override returns the topology file that the environment names, or nil if it names none. missing lists the devices in the file
// that are not among those present.
func Override(present []string) (m hardware.Matrix, missing []string, err error) {
	value, from := knob.Topology.Text(knob.Getenv)
	if from == "" {
		return nil, nil, nil
	}
	data := []byte(value)
	if !strings.HasPrefix(value, "{") {
		from += "=" + value
		data, err = readTopologyFile(value)
	}
	if err == nil {
		m, err = hardware.ParseMatrix(data)
	}
	if err == nil {
		missing, err = m.Check(present)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("topology file %s: %w", from, err)
	}
	return m, missing, nil
}

// PCITree returns the file that NCCL_TOPO_FILE names, or nil if it names none.
func PCITree() (tree hardware.PCITree, err error) {
	path := knob.NCCLTopoFile.Value()
	if path == "" {
		return nil, nil
	}
	data, err := readTopologyFile(path)
	if err == nil {
		tree, err = hardware.ParsePCITree(data)
	}
	if err != nil {
		return nil, fmt.Errorf("%s=%s: %w", knob.NCCLTopoFile.Name(), path, err)
	}
	return tree, nil
}

func readTopologyFile(path string) ([]byte, error) {
	if rest, ok := strings.CutPrefix(path, "~/"); ok { // env files and container specs do not expand ~
		if home, err := os.UserHomeDir(); err == nil {
			path = filepath.Join(home, rest)
		}
	}
	info, err := os.Stat(path)
	if err != nil {
		return nil, errors.Unwrap(err)
	}
	if !info.Mode().IsRegular() { // a pipe could block, and could be read only once
		return nil, errors.New("it is not a regular file")
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, errors.Unwrap(err)
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, hardware.MaxMatrixBytes+1))
}
