package loads

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"io"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// maxCells bounds layers times experts in a list, whose indices could ask for any amount of memory.
const maxCells = 1 << 24

type row struct {
	line  int
	cells []string
}

// table is a CSV file without its empty rows, comments and titles.
type table struct {
	header []string // in lower case; nil if there is none
	rows   []row
	comma  rune
}

var keyColumns = []string{"layer", "layer_id", "layer_idx", "expert", "expert_id", "expert_idx"}

func fromCSV(text []byte) ([]Layer, error) {
	t, err := readTable(text)
	if err != nil {
		return nil, err
	}
	layer, expert := t.column(keyColumns[:3]...), t.column(keyColumns[3:]...)
	if expert >= 0 {
		return t.list(layer, expert)
	}
	if layer < 0 && len(t.header) > 1 && t.header[0] == "" {
		layer = 0
	}
	return t.matrix(layer)
}

// spaced matches a row of numbers with spaces between them, as numpy.savetxt writes it.
var spaced = regexp.MustCompile(`^(?i) *(?:[-+]?(?:[\d.][\d.e+-]*|nan|inf)(?: +|$)){2,}$`)

func readTable(text []byte) (*table, error) {
	text = bytes.ReplaceAll(bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n")), []byte("\r"), []byte("\n"))
	t := &table{comma: ','}
	data := bytes.TrimSpace(text)
	last := data[bytes.LastIndexByte(data, '\n')+1:]
	for len(last) > 0 && last[0] == '#' { // a comment does not show the separator
		data = bytes.TrimSpace(data[:len(data)-len(last)])
		last = data[bytes.LastIndexByte(data, '\n')+1:]
	}
	if i := slices.IndexFunc([]byte(";\t|"), func(c byte) bool { return bytes.IndexByte(last, c) >= 0 }); i >= 0 {
		t.comma = rune(";\t|"[i])
	} else if spaced.Match(last) {
		t.comma = ' '
	}
	r := csv.NewReader(bytes.NewReader(text))
	r.Comma, r.Comment, r.FieldsPerRecord, r.LazyQuotes, r.TrimLeadingSpace = t.comma, '#', -1, true, t.comma != '\t'
	for {
		cells, err := r.Read()
		if err == io.EOF {
			return t, nil
		} else if err != nil {
			return nil, err
		}
		line, _ := r.FieldPos(0)
		for i := range cells {
			cells[i] = strings.TrimSpace(cells[i])
		}
		for len(cells) > 0 && cells[len(cells)-1] == "" {
			cells = cells[:len(cells)-1]
		}
		switch {
		case len(cells) == 0:
		case len(t.rows) == 0 && isHeader(cells):
			if t.column(keyColumns...) < 0 { // otherwise this is a row of units below it
				t.header = strings.Split(strings.ToLower(strings.Join(cells, "\x00")), "\x00")
			}
		default:
			t.rows = append(t.rows, row{line, cells})
		}
	}
}

var numeric = regexp.MustCompile(`^(?i)[-+]?(\d|[.,]\d|nan$|inf)`)

// isHeader reports whether a row holds no number, or only the indices of the experts, as pandas writes them.
func isHeader(cells []string) bool {
	if !slices.ContainsFunc(cells, numeric.MatchString) {
		return true
	}
	if cells[0] == "" || strings.HasPrefix(strings.ToLower(cells[0]), "layer") && !strings.ContainsAny(cells[0], "0123456789") {
		cells = cells[1:]
	} else if len(cells) < 4 { // too likely to be loads
		return false
	}
	for i, c := range cells {
		if c != strconv.Itoa(i) {
			return false
		}
	}
	return true
}

func (t *table) column(names ...string) int {
	return slices.IndexFunc(t.header, func(h string) bool { return slices.Contains(names, strings.ReplaceAll(h, " ", "_")) })
}

var grouped = regexp.MustCompile(`^[1-9]\d{0,2}[.,]\d{3}$`)

func (t *table) number(r row, column int) (float64, error) {
	if column >= len(r.cells) {
		return 0, fmt.Errorf("line %d: column %d is empty", r.line, column+1)
	}
	text := r.cells[column]
	if grouped.MatchString(text) && (t.comma == ';' || strings.Contains(text, ",")) {
		return 0, fmt.Errorf("line %d: %q may be a fraction or thousands; save the numbers without thousands separators, and the file with commas", r.line, text)
	}
	x, err := strconv.ParseFloat(strings.Replace(text, ",", ".", 1), 64)
	if err != nil || !(x >= 0) || math.IsInf(x, 0) {
		return 0, fmt.Errorf("line %d, column %d: %.40q is not a load; want a plain number, 0 or more", r.line, column+1, text)
	}
	return x, nil
}

// matrix reads a row for each layer, or a single column as one layer. layerColumn, unless it is -1, names the layer.
func (t *table) matrix(layerColumn int) ([]Layer, error) {
	if len(t.rows) == 0 {
		return nil, nil
	}
	var layers [][]float64
	columns := t.expertColumns(layerColumn)
	for _, r := range t.rows {
		if len(r.cells) != len(t.rows[0].cells) {
			return nil, fmt.Errorf("line %d has %d columns, but line %d has %d", r.line, len(r.cells), t.rows[0].line, len(t.rows[0].cells))
		}
		var layer []float64
		for _, i := range columns {
			x, err := t.number(r, i)
			if err != nil {
				return nil, err
			}
			layer = append(layer, x)
		}
		layers = append(layers, layer)
	}
	if len(columns) == 1 {
		return []Layer{{0, slices.Concat(layers...)}}, nil
	}
	return t.identify(numbered(layers), layerColumn)
}

var digits = regexp.MustCompile(`\d+`)

// identify gives the layers of a matrix the first number in their names, such as 3 or "layers.3.mlp", if all have one.
func (t *table) identify(layers []Layer, layerColumn int) ([]Layer, error) {
	if layerColumn < 0 || layerColumn >= len(t.rows[0].cells) {
		return layers, nil
	}
	named, lines := slices.Clone(layers), map[int]int{}
	for i, r := range t.rows {
		id, err := strconv.Atoi(digits.FindString(r.cells[layerColumn]))
		if err != nil {
			return layers, nil
		}
		if line, ok := lines[id]; ok {
			return nil, fmt.Errorf("lines %d and %d are both for layer %d; want one row for each layer", line, r.line, id)
		}
		named[i].ID, lines[id] = id, r.line
	}
	return named, nil
}

var lastNumber = regexp.MustCompile(`\d+$`)

// expertColumns returns the column of each expert: by the numbers in their names if all have one, and else in order.
func (t *table) expertColumns(layerColumn int) (columns []int) {
	numbers := map[int]int{}
	for i := range t.rows[0].cells {
		if i == layerColumn {
			continue
		}
		if columns = append(columns, i); i < len(t.header) {
			if n, err := strconv.Atoi(lastNumber.FindString(t.header[i])); err == nil {
				numbers[i] = n
			}
		}
	}
	if len(numbers) == len(columns) {
		slices.SortStableFunc(columns, func(a, b int) int { return numbers[a] - numbers[b] })
	}
	return columns
}

// list reads a row for each expert. Rows for the same expert are added up, and an expert without a row has no load.
func (t *table) list(layerColumn, expertColumn int) ([]Layer, error) {
	loadColumn := t.column("load", "loads", "tokens", "count", "weight")
	if loadColumn < 0 {
		return nil, fmt.Errorf("the header has the column %s, but none named load, tokens, count or weight", t.header[expertColumn])
	}
	byLayer, experts := map[int]map[int]float64{}, 0
	for _, r := range t.rows {
		var values [3]float64
		for i, column := range []int{layerColumn, expertColumn, loadColumn} {
			var err error
			if column >= 0 {
				values[i], err = t.number(r, column)
			}
			if err == nil && i < 2 && (values[i] != math.Trunc(values[i]) || values[i] >= maxCells) {
				err = fmt.Errorf("line %d: %s %v is not an index", r.line, t.header[column], values[i])
			}
			if err != nil {
				return nil, err
			}
		}
		layer, expert := int(values[0]), int(values[1])
		if byLayer[layer] == nil {
			byLayer[layer] = map[int]float64{}
		}
		byLayer[layer][expert] += values[2]
		if experts = max(experts, expert+1); experts*len(byLayer) > maxCells {
			return nil, fmt.Errorf("line %d: more than %d experts in all layers together", r.line, maxCells)
		}
	}
	var layers []Layer
	for _, index := range slices.Sorted(maps.Keys(byLayer)) {
		layer := make([]float64, experts)
		for e, x := range byLayer[index] {
			layer[e] = x
		}
		layers = append(layers, Layer{index, layer})
	}
	return layers, nil
}
