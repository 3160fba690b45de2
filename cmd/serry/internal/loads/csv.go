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

// maxCells bounds layers times experts. Without it, one large index in a file could cause a huge allocation.
const maxCells = 1 << 24

// row is one row of a table, with its line number for error messages.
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

// These match the lower-case names of the columns and rows that have a special meaning.
var (
	layerName   = regexp.MustCompile(`^(moe[ _]?)?layer([ _]?(id|idx|index|no|num|number|name))?$`)
	expertName  = regexp.MustCompile(`^expert([ _]?(id|idx|index|no|num|number))?$`)
	loadName    = regexp.MustCompile(`^(loads?|tokens|count|weight)$`)
	indexName   = regexp.MustCompile(`^(|index|unnamed: 0(\.\d+)?)$`) // as pandas writes them
	sampleName  = regexp.MustCompile(`^(step|iter|iteration|batch|epoch|time|timestamp|date|rank)([ _](id|idx|index))?$`)
	summaryName = regexp.MustCompile(`^((grand |row )?total|sum|all|mean|average|avg|median|min|max|std)$`)
)

// isLabel reports whether a column of a matrix is known not to be an expert.
func isLabel(name string) bool {
	name = strings.ToLower(name)
	return layerName.MatchString(name) || indexName.MatchString(name) || sampleName.MatchString(name) || summaryName.MatchString(name)
}

func fromCSV(text []byte) ([]Layer, error) {
	t, err := readTable(text)
	if err != nil {
		return nil, err
	}
	return t.layers()
}

func (t *table) layers() ([]Layer, error) {
	layer, expert := t.column(layerName), t.column(expertName)
	if expert >= 0 {
		return t.list(layer, expert)
	}
	if sample := t.column(sampleName); layer < 0 && sample >= 0 && len(t.rows) > 1 {
		return nil, fmt.Errorf("the header has the column %s but none named layer, so its rows may not be layers; add a layer column, or add the rows up", t.header[sample])
	}
	if layer < 0 && len(t.header) > 1 && indexName.MatchString(t.header[0]) {
		layer = 0
	}
	return t.matrix(layer)
}

// formulaError matches a spreadsheet error such as #DIV/0! at the start of a line, where it would be mistaken for a comment.
var formulaError = regexp.MustCompile(`(?m)^#(DIV/0!|N/A|NAME\?|NULL!|NUM!|REF!|VALUE!|SPILL!|CALC!|ERROR!)`)

// spaced matches a row of numbers with spaces between them, as numpy.savetxt writes it.
var spaced = regexp.MustCompile(`^(?i) *(?:[-+]?(?:[\d.][\d.e+-]*|nan|inf)(?: +|$)){2,}$`)

func readTable(text []byte) (*table, error) {
	text = bytes.ReplaceAll(bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n")), []byte("\r"), []byte("\n"))
	if at := formulaError.FindIndex(text); at != nil {
		return nil, fmt.Errorf("line %d, column 1: %q is not a load; correct the spreadsheet's formula", 1+bytes.Count(text[:at[0]], []byte("\n")), text[at[0]:at[1]])
	}
	t := &table{comma: ','}
	data := bytes.TrimSpace(text)
	last := data[bytes.LastIndexByte(data, '\n')+1:]
	for len(last) > 0 && last[0] == '#' { // skip comments: the separator is guessed from the last row of data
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
			if t.column(layerName) < 0 && t.column(expertName) < 0 { // once a header is found, a second such row holds units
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
	indices := slices.DeleteFunc(slices.Clone(cells), func(c string) bool {
		return isLabel(c) || strings.HasPrefix(strings.ToLower(c), "layer") && !strings.ContainsAny(c, "0123456789")
	})
	if len(cells) < 4 && numeric.MatchString(cells[0]) { // a short row such as 0,1,2 is more likely to be loads
		return false
	}
	for i, c := range indices {
		if c != strconv.Itoa(i) {
			return false
		}
	}
	return true
}

func (t *table) column(name *regexp.Regexp) int { return slices.IndexFunc(t.header, name.MatchString) }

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

// matrix reads a table that has a row for each layer, or a single column for one layer. layerColumn is the column of layer names, or -1.
func (t *table) matrix(layerColumn int) ([]Layer, error) {
	t.rows = slices.DeleteFunc(t.rows, func(r row) bool {
		return layerColumn >= 0 && slices.ContainsFunc(r.cells[:min(layerColumn+1, len(r.cells))], func(c string) bool { return summaryName.MatchString(strings.ToLower(c)) })
	})
	if len(t.rows) == 0 {
		return nil, nil
	}
	var layers [][]float64
	columns, err := t.expertColumns(layerColumn)
	if err != nil {
		return nil, err
	}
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

// identify sets each layer's ID to the first number in its name, such as 3 in "layers.3.mlp", if all names contain a number.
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

// expertColumns returns the column of each expert. They are sorted by the numbers in their names if all have one, and otherwise keep their
// order. It leaves out indices, steps and totals. An unnumbered column among numbered ones is an error.
func (t *table) expertColumns(layerColumn int) (columns []int, err error) {
	numbers, odd, width := map[int]int{}, -1, len(t.rows[0].cells)
	for i := range width {
		only := width == 1 || width == 2 && layerColumn >= 0
		if i == layerColumn || i < len(t.header) && len(t.header) > 1 && !only && isLabel(t.header[i]) {
			continue
		}
		columns = append(columns, i)
		if i >= len(t.header) {
			continue
		}
		if n, err := strconv.Atoi(lastNumber.FindString(t.header[i])); err != nil {
			odd = i
		} else if strings.HasPrefix(t.header[i], "layer") && !strings.Contains(t.header[i], "expert") && !only {
			return nil, fmt.Errorf("column %d is named %.40q; want a row for each layer and a column for each expert", i+1, t.header[i])
		} else {
			numbers[i] = n
		}
	}
	if width < len(t.header) && lastNumber.MatchString(t.header[width]) && len(numbers) > 0 {
		return nil, fmt.Errorf("line %d: column %d (%.40s) is empty; write 0 for an expert without load", t.rows[0].line, width+1, t.header[width])
	}
	if odd >= 0 && len(numbers) > 1 {
		return nil, fmt.Errorf("column %d is named %.40q, but the experts' columns have numbers; remove it, or name it layer or like the others", odd+1, t.header[odd])
	}
	if len(numbers) == len(columns) {
		slices.SortStableFunc(columns, func(a, b int) int { return numbers[a] - numbers[b] })
		for i := 1; i < len(columns); i++ {
			if a, b := columns[i-1], columns[i]; numbers[b] != numbers[a]+1 { // a pivot table, for one, omits unused experts
				return nil, fmt.Errorf("the column %.40q follows %.40q; want one column for each expert, also if it has no load", t.header[b], t.header[a])
			}
		}
	}
	return columns, nil
}

// list reads a table that has a row for each expert. Rows for the same expert are added up, and an expert without a row has no load.
func (t *table) list(layerColumn, expertColumn int) ([]Layer, error) {
	loadColumn := t.column(loadName)
	if loadColumn < 0 {
		return nil, fmt.Errorf("the header has the column %s, but none named load, tokens, count or weight", t.header[expertColumn])
	}
	unknown := slices.IndexFunc(t.header, func(h string) bool { return !isLabel(h) && !expertName.MatchString(h) && !loadName.MatchString(h) })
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
		if _, again := byLayer[layer][expert]; again && layerColumn < 0 && unknown >= 0 {
			return nil, fmt.Errorf("line %d repeats expert %d, and the column %.40q may be its layer; name that column layer, or remove it to add the rows up", r.line, expert, t.header[unknown])
		}
		byLayer[layer][expert] += values[2]
		experts = max(experts, expert+1)
		if experts*len(byLayer) > maxCells {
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
