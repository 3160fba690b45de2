package hardware

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode"

	textunicode "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Matrix is Mooncake's topology JSON: for each memory location, the preferred NICs and the others.
type Matrix map[string][2][]string

// MaxMatrixBytes is the size limit of a topology file.
const MaxMatrixBytes = 1 << 20

// anyLocation is the key of the default entry, which applies to locations without their own.
const anyLocation = "*"

const matrixExample = `{"cpu:0": [["mlx5_0"], ["mlx5_1"]]}`

// locationSyntax includes the accelerators of other vendors, whose entries are accepted and never used.
var locationSyntax = regexp.MustCompile(`^(cpu|cuda|gpu|hip|musa|maca|mlu|npu):0*(\d{1,4})$`)

// MatrixOf returns the choices in Mooncake's format.
func MatrixOf(choices []Choice) Matrix {
	m := Matrix{}
	for _, c := range choices {
		m[c.Location] = [2][]string{c.Preferred, c.Others}
	}
	return m
}

// ParseMatrix reads a topology file in UTF-8 or UTF-16. It skips the lines that transfer_engine_topology_dump prints before the
// JSON, and takes the matrix out of a segment descriptor.
func ParseMatrix(data []byte) (Matrix, error) {
	if len(data) > MaxMatrixBytes {
		return nil, errors.New("it is larger than 1 MiB")
	}
	data, _, err := transform.Bytes(textunicode.BOMOverride(textunicode.UTF8.NewDecoder()), data)
	if err != nil {
		return nil, err
	}
	start := bytes.IndexByte(data, '{')
	if start < 0 || bytes.HasSuffix(bytes.TrimSpace(data[:start]), []byte("[")) {
		return nil, errors.New("want a JSON object such as " + matrixExample)
	}
	var top map[string]json.RawMessage
	if err := json.Unmarshal(data[start:], &top); err != nil {
		if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
			line := 1 + bytes.Count(data[:start+max(int(syntax.Offset)-1, 0)], []byte("\n"))
			err = fmt.Errorf("line %d: %w (JSON has double quotes, no comments and no trailing commas)", line, err)
		}
		return nil, err
	}
	if inner, ok := top["priority_matrix"]; ok {
		return parseEntries(inner)
	}
	return parseEntries(data[start:])
}

// parseEntries reads valid JSON token by token, so that a repeated location is noticed.
func parseEntries(object []byte) (Matrix, error) {
	d := json.NewDecoder(bytes.NewReader(object))
	if open, _ := d.Token(); open != json.Delim('{') || !d.More() {
		return nil, errors.New("it lists no memory location; want an object such as " + matrixExample)
	}
	m := Matrix{}
	for d.More() {
		token, err := d.Token()
		key, ok := token.(string)
		if !ok {
			return nil, errors.Join(io.ErrUnexpectedEOF, err)
		}
		location := strings.ToLower(strings.Join(strings.Fields(key), ""))
		if parts := locationSyntax.FindStringSubmatch(location); parts != nil {
			location = strings.Replace(parts[1], "gpu", "cuda", 1) + ":" + parts[2]
		} else if location != anyLocation {
			return nil, fmt.Errorf("%.40q is not a memory location; want cpu:N, cuda:N or *", key)
		}
		if _, twice := m[location]; twice {
			return nil, fmt.Errorf("%s is listed twice", location)
		}
		var lists [][]string
		if err := d.Decode(&lists); err != nil || len(lists) < 1 || len(lists) > 2 {
			return nil, fmt.Errorf("%s: want a list of preferred devices and a list of others, as in %s", location, matrixExample)
		}
		entry := [2][]string{{}, {}}
		for i, list := range lists {
			entry[i] = append(entry[i], strings.FieldsFunc(strings.Join(list, ","), func(r rune) bool { return r == ',' || unicode.IsSpace(r) })...)
		}
		m[location] = entry
	}
	return m, nil
}

// Devices returns the names in the matrix, sorted.
func (m Matrix) Devices() (names []string) {
	for _, entry := range m {
		names = append(append(names, entry[0]...), entry[1]...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// Check returns the names in the matrix that are not among the host's devices. A container may see only some devices, so missing ones are
// an error only if the host has devices and the matrix names none of them.
func (m Matrix) Check(present []string) (missing []string, err error) {
	named := m.Devices()
	missing = slices.DeleteFunc(slices.Clone(named), func(name string) bool { return slices.Contains(present, name) })
	if len(present) > 0 && len(named) > 0 && len(missing) == len(named) {
		err = fmt.Errorf("it names %.200q, but this host has %s; `serry topo --mooncake` prints a file for this host",
			strings.Join(named, ", "), strings.Join(present, ", "))
	}
	return missing, err
}
