// Package loads reads the loads of experts from JSON or CSV.
package loads

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxBytes is the size of the largest file that is accepted.
const MaxBytes = 64 << 20

// ReadText returns a file as UTF-8 without a byte order mark.
func ReadText(r io.Reader) ([]byte, error) {
	b, err := io.ReadAll(io.LimitReader(transform.NewReader(r, unicode.BOMOverride(unicode.UTF8.NewDecoder())), MaxBytes+1))
	if len(b) > MaxBytes {
		return nil, fmt.Errorf("the file is larger than %d MiB", MaxBytes>>20)
	}
	return b, err
}

// Layer is the load of each expert in one layer.
type Layer struct {
	ID    int // the number that the file gives it, or else its position
	Loads []float64
}

// numbered gives layers their positions as IDs.
func numbered(loads [][]float64) (layers []Layer) {
	for i, l := range loads {
		layers = append(layers, Layer{i, l})
	}
	return layers
}

// Read returns the layers of a file. All have the same number of experts.
func Read(r io.Reader) (layers []Layer, err error) {
	text, err := ReadText(r)
	switch start := bytes.TrimSpace(text); {
	case err != nil:
	case isDataFrame(start):
		layers, err = fromDataFrame(start)
	case len(start) > 0 && (start[0] == '[' || start[0] == '{'):
		var loads [][]float64
		loads, err = fromJSON(text)
		layers = numbered(loads)
	default:
		layers, err = fromCSV(text)
	}
	if err != nil {
		return nil, err
	}
	if len(layers) == 0 || len(layers[0].Loads) == 0 {
		return nil, errors.New("there are no loads in it")
	}
	for i, l := range layers {
		if len(l.Loads) != len(layers[0].Loads) {
			return nil, fmt.Errorf("layer %d has %d experts, but layer 0 has %d", i, len(l.Loads), len(layers[0].Loads))
		}
	}
	return layers, nil
}

var errShape = errors.New(`want an array of numbers [expert], [layer][expert] or [step][layer][expert], alone or under the key "loads", "logical_count" or "weight"`)

func fromJSON(text []byte) ([][]float64, error) {
	var v any
	text = quoteNonFinite(text)
	if err := json.Unmarshal(text, &v); err != nil {
		if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
			return nil, fmt.Errorf("line %d: %w", 1+bytes.Count(text[:syntax.Offset], []byte("\n")), err)
		}
		return nil, err
	}
	if object, ok := v.(map[string]any); ok {
		for _, key := range []string{"weight", "logical_count", "loads"} {
			if object[key] != nil {
				v = object[key]
			}
		}
	}
	if err := findNonNumber(v, nil); err != nil {
		return nil, err
	}
	if layer, ok := numbers(v); ok {
		return [][]float64{layer}, nil
	}
	if layers, ok := listOf(v, numbers); ok {
		return layers, nil
	}
	steps, ok := listOf(v, func(v any) ([][]float64, bool) { return listOf(v, numbers) })
	if !ok {
		return nil, errShape
	}
	return sumOfSteps(steps)
}

var stringOrNonFinite = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|NaN|-?Infinity`)

// quoteNonFinite turns NaN and Infinity, which Python writes although JSON has neither, into strings.
func quoteNonFinite(text []byte) []byte {
	if !bytes.Contains(text, []byte("NaN")) && !bytes.Contains(text, []byte("Infinity")) {
		return text
	}
	return stringOrNonFinite.ReplaceAllFunc(text, func(m []byte) []byte {
		if m[0] == '"' {
			return m
		}
		return fmt.Appendf(nil, "%q", m)
	})
}

// findNonNumber returns an error for the first load in v that is not a number. path holds the indices that lead to v, for the message.
func findNonNumber(v any, path []int) error {
	list, _ := v.([]any)
	holdsLists := slices.ContainsFunc(list, func(v any) bool { _, ok := v.([]any); return ok })
	for i, item := range list {
		switch item.(type) {
		case float64, map[string]any:
		case []any:
			if len(path) == 2 {
				return errShape
			} else if err := findNonNumber(item, append(path, i)); err != nil {
				return err
			}
		default:
			if holdsLists {
				return errShape
			}
			where := "layer 0"
			if len(path) == 1 {
				where = fmt.Sprintf("layer %d", path[0])
			} else if len(path) == 2 {
				where = fmt.Sprintf("step %d, layer %d", path[0], path[1])
			}
			text, _ := json.Marshal(item)
			if item == "NaN" || item == "Infinity" || item == "-Infinity" {
				text = bytes.Trim(text, `"`)
			}
			return fmt.Errorf("%s: the load of expert %d is %.40s; want a number, 0 or more", where, i, text)
		}
	}
	return nil
}

func listOf[T any](v any, item func(any) (T, bool)) ([]T, bool) {
	list, ok := v.([]any)
	out := make([]T, len(list))
	for i := 0; i < len(list) && ok; i++ {
		out[i], ok = item(list[i])
	}
	return out, ok
}

func numbers(v any) ([]float64, bool) {
	return listOf(v, func(v any) (float64, bool) {
		x, ok := v.(float64)
		return x, ok
	})
}

func sumOfSteps(steps [][][]float64) ([][]float64, error) {
	sum := steps[0]
	for i, step := range steps {
		for l, layer := range step {
			if len(step) != len(sum) || len(layer) != len(sum[l]) {
				return nil, fmt.Errorf("step %d has another shape than step 0", i)
			}
			for e, x := range layer {
				if x < 0 {
					return nil, fmt.Errorf("step %d, layer %d: the load of expert %d is %v; want 0 or more", i, l, e, x)
				} else if i > 0 {
					sum[l][e] += x
				}
			}
		}
	}
	return sum, nil
}
