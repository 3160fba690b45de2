package rdma

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// filter is a parsed Config.Devices.
type filter struct {
	exclude, exact bool
	entries        []entry
	port           int // Config.Port
}

// entry is one item of the device list: a name or prefix, with an optional port.
type entry struct {
	name string
	port int // 0 is any
}

func parseFilter(text string, port int) (filter, error) {
	rest := strings.TrimLeft(text, "^= \t")
	flags := text[:len(text)-len(rest)]
	f := filter{exclude: strings.Contains(flags, "^"), exact: strings.Contains(flags, "="), port: port}
	for _, item := range strings.FieldsFunc(rest, func(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) }) {
		fields := strings.Split(item, ":") // NCCL allows more fields after the port
		e, ok := entry{name: fields[0]}, fields[0] != ""
		if len(fields) > 1 && fields[1] != "" {
			n, err := strconv.ParseUint(fields[1], 10, 8)
			e.port, ok = int(n), ok && err == nil && n > 0
		}
		if !ok {
			return f, fmt.Errorf("bad entry %q in the list of RDMA devices: want a name such as mlx5_0 or mlx5_0:1, with ports counted from 1", item)
		}
		f.entries = append(f.entries, e)
	}
	return f, nil
}

// includes reports whether the filter lists the ports to use, as opposed to excluding some or selecting all.
func (f filter) includes() bool { return !f.exclude && len(f.entries) > 0 }

func (f filter) matches(e entry, device string, number int) bool {
	return (device == e.name || !f.exact && strings.HasPrefix(device, e.name)) &&
		(e.port == 0 || e.port == number || number == 0 && !f.exclude)
}

// selects reports whether a port is to be used. With number 0 it reports whether any port of the device may be.
func (f filter) selects(device string, number int) bool {
	listed, byNumber := false, false
	for _, e := range f.entries {
		if f.matches(e, device, number) {
			listed, byNumber = true, byNumber || e.port != 0
		}
	}
	if len(f.entries) > 0 && listed == f.exclude {
		return false
	}
	return byNumber || f.port == 0 || number == 0 || number == f.port
}

// unmatched returns an error for each entry that asks for a port which does not exist.
func (f filter) unmatched(found []candidate) (problems []error) {
	if f.exclude {
		return nil
	}
	for _, e := range f.entries {
		if slices.ContainsFunc(found, func(c candidate) bool { return f.matches(e, c.device, c.number) }) {
			continue
		}
		if e.port != 0 {
			e.name += ":" + strconv.Itoa(e.port)
		}
		problems = append(problems, fmt.Errorf("unknown RDMA device %q; correct the device list (this host has %s)", e.name, portNames(found)))
	}
	return problems
}
