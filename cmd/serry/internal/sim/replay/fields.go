package replay

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// The fields of a request.
const (
	timeField = iota
	inputField
	outputField
	idsField
	fieldCount
)

// fieldNames has Mooncake's name of each field, and then those of gateways and of public traces.
var fieldNames = [fieldCount][]string{
	{"timestamp", "time", "ts", "start_time", "arrival_time", "created", "created_at"},
	{"input_length", "input_tokens", "prompt_tokens", "context_tokens", "request_tokens"},
	{"output_length", "output_tokens", "completion_tokens", "generated_tokens", "response_tokens"},
	{"hash_ids", "block_hashes"},
}

// fieldsByName maps the result of plainName to a field. Mooncake's name of a field has rank 0, and takes precedence over the other names.
var fieldsByName = func() map[string]struct{ field, rank int } {
	m := map[string]struct{ field, rank int }{}
	for field, names := range fieldNames {
		for i, name := range names {
			m[plainName(name)] = struct{ field, rank int }{field, min(i, 1)}
		}
	}
	return m
}()

// plainName drops what varies between spellings: case, punctuation, and the prefix of OpenAI's usage.prompt_tokens.
func plainName(name string) string {
	return strings.TrimPrefix(strings.Map(func(r rune) rune {
		if !unicode.IsLetter(r) && !unicode.IsDigit(r) {
			return -1
		}
		return unicode.ToLower(r)
	}, name), "usage")
}

// value is a field of a request in a file.
type value struct {
	name, text string // name is empty if the request lacks the field
	// decimalComma is set in a file with semicolons, where a point may separate thousands.
	decimalComma bool
}

// record is a request before its fields are parsed.
type record [fieldCount]value

// matchFields returns the position of each field among the names of a request's members or of a file's columns, or -1.
func matchFields(names []string) (at [fieldCount]int, err error) {
	var candidates [fieldCount][2][]int // by rank
	for i, name := range names {
		if f, ok := fieldsByName[plainName(name)]; ok {
			candidates[f.field][f.rank] = append(candidates[f.field][f.rank], i)
		}
	}
	for field, ranks := range candidates {
		best := ranks[0]
		if best == nil {
			best = ranks[1]
		}
		at[field] = -1
		if len(best) > 0 {
			at[field] = best[0]
		}
		if len(best) > 1 {
			err = fmt.Errorf("both %.40q and %.40q may be the %s; remove one", names[best[0]], names[best[1]], fieldNames[field][0])
		}
	}
	return at, err
}

var (
	grouped = regexp.MustCompile(`^[1-9]\d{0,2}[.,]\d{3}$`)
	rounded = regexp.MustCompile(`^\d([.,]\d{1,6})?E\+\d\d$`) // how a spreadsheet saves a long number
)

// number returns NaN for a text that is no number, and an error for one that is ambiguous.
func (v value) number() (float64, error) {
	if (v.decimalComma || strings.Contains(v.text, ",")) && grouped.MatchString(v.text) {
		return 0, fmt.Errorf("%s %q may be a fraction or thousands; save the numbers without thousands separators, and the file with commas", v.name, v.text)
	}
	x, err := strconv.ParseFloat(strings.Replace(v.text, ",", ".", 1), 64)
	if err != nil {
		return math.NaN(), nil
	}
	if x >= 1e9 && rounded.MatchString(v.text) {
		return 0, fmt.Errorf("%s %s was rounded by a spreadsheet; format the column as a number, and save the file again", v.name, v.text)
	}
	return x, nil
}

func (v value) count(least float64) (int, error) {
	v.decimalComma = true // 1.000 tokens are more likely a thousand than one
	x, err := v.number()
	if err == nil && (!(x >= least && x <= maxLength) || x != math.Trunc(x)) {
		err = fmt.Errorf("%s must be a whole number from %.0f to %d, not %.40q", v.name, least, maxLength, v.text)
	}
	return int(x), err
}

const inMilliseconds = "milliseconds"

// milliseconds returns a timestamp, and the name of its kind. A time without a zone counts as UTC.
func (v value) milliseconds(unit time.Duration) (ms float64, kind string, err error) {
	x, err := v.number()
	ms = x * (float64(unit) / float64(time.Millisecond))
	switch {
	case err != nil:
		return 0, "", err
	case x > 1e18 && x < 4e18:
		return x / 1e6, "Unix nanoseconds", nil
	case x > 1e15 && x < 4e15:
		return x / 1e3, "Unix microseconds", nil
	case ms >= 0 && ms <= maxTime && unit == time.Second:
		return ms, "seconds", nil
	case ms >= 0 && ms <= maxTime:
		return ms, inMilliseconds, nil
	}
	text := strings.ReplaceAll(strings.Replace(strings.TrimSuffix(v.text, " UTC"), " ", "T", 1), "/", "-")
	for _, zone := range []string{"Z07:00", "", "Z0700", "Z07", " Z07:00", " Z0700"} {
		if t, err := time.Parse("2006-01-02T15:04:05"+zone, text); err == nil {
			return float64(t.UnixMicro()) / 1000, "ISO 8601", nil
		}
	}
	return 0, "", fmt.Errorf("%s must be a number, 0 or more, or a time with the year first such as 2025-06-15T12:00:00.25Z, not %.40q", v.name, v.text)
}

// keys reads a list as JSON, Python or NumPy write it, or without brackets. An id that is no 64-bit number is hashed.
func (v value) keys() ([]prefix.Key, error) {
	keys := make([]prefix.Key, 0, strings.Count(v.text, ",")+1)
	for id := range strings.FieldsFuncSeq(v.text, func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune("[],;|", r) }) {
		digits := strings.TrimSuffix(id, ".0")
		if n, err := strconv.ParseUint(digits, 10, 64); err == nil {
			keys = append(keys, prefix.Key(n))
		} else if n, err := strconv.ParseInt(digits, 10, 64); err == nil {
			keys = append(keys, prefix.Key(n))
		} else if notAnID.MatchString(id) {
			return nil, fmt.Errorf("%s must be a list of whole numbers or strings, but has %.40q", v.name, id)
		} else {
			keys = append(keys, prefix.Key(xxhash.Sum64String(strings.Trim(id, `"'`))))
		}
	}
	return keys, nil
}

// notAnID matches missing values, fractions, objects, and the dots by which NumPy shortens a list.
var notAnID = regexp.MustCompile(`^(?i:null|none|nan|true|false)$|^[^"']*[.{]`)
