package loads

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tidwall/gjson"
)

// isDataFrame reports whether a file is a table as pandas' to_json writes it: an array of rows, or an object of columns.
func isDataFrame(text []byte) bool {
	if !json.Valid(text) {
		return false
	}
	root, found := gjson.ParseBytes(text), false
	for _, member := range root.ForEach {
		found = member.IsObject()
		if !found {
			break
		}
	}
	return found
}

// fromDataFrame reads a pandas table like a CSV file with a header. Line numbers in its errors count the rows, from 1.
func fromDataFrame(text []byte) ([]Layer, error) {
	t, root := &table{comma: ','}, gjson.ParseBytes(text)
	rows, columns, cells := map[string]int{}, map[string]int{}, 0
	if root.IsObject() {
		t.header, columns[""] = []string{""}, 0 // the first column is the DataFrame's index
	}
	for outer, members := range root.ForEach {
		for inner, value := range members.ForEach {
			index, name := outer.String(), strings.ToLower(inner.Str)
			if root.IsObject() {
				index, name = inner.Str, strings.ToLower(outer.Str)
			}
			if _, ok := columns[name]; !ok {
				columns[name], t.header = len(t.header), append(t.header, name)
			}
			if _, ok := rows[index]; !ok {
				rows[index], t.rows = len(t.rows), append(t.rows, row{line: len(t.rows) + 1})
				if root.IsObject() {
					t.rows[rows[index]].cells = []string{index}
				}
			}
			r, column := &t.rows[rows[index]], columns[name]
			more := max(column+1-len(r.cells), 0)
			cells += more
			if cells > maxCells {
				return nil, fmt.Errorf("the table has more than %d cells", maxCells)
			}
			r.cells = slices.Grow(r.cells, more)[:len(r.cells)+more]
			r.cells[column] = value.String()
		}
	}
	if root.IsObject() && !slices.ContainsFunc(t.header, func(name string) bool { return strings.Trim(name, "0123456789") != "" }) {
		return nil, errors.New(`the outer keys may be layers or experts; want an array [layer][expert], as from to_json(orient="values")`)
	}
	layers, err := t.layers()
	if err != nil {
		return nil, fmt.Errorf("read as a table, with a line for each row: %w", err)
	}
	return layers, nil
}
