// Package replay runs the conductor's policy on a trace of requests, with simulated engines and a virtual clock.
package replay

import (
	"bufio"
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/tidwall/gjson"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/prefix"
)

const (
	maxLine     = 16 << 20
	maxLength   = 100_000_000 // tokens of a prompt or an output
	maxRequests = 10_000_000
	maxTime     = 1e14 // milliseconds; enough for Unix times
)

// Request is a line of a trace.
type Request struct {
	At            float64 // seconds after the first request
	Input, Output int
	Keys          []prefix.Key // of the complete blocks
}

// Trace is requests in the order of their arrival.
type Trace struct {
	Block    int // tokens per key
	Requests []Request

	// MayBeSeconds is set if the timestamps were read as milliseconds, but would be a Unix time of this century in seconds.
	MayBeSeconds bool
}

// Read reads a trace in Mooncake's format, which may be compressed with gzip: one JSON object per line, with timestamp in
// milliseconds, input_length, output_length, and hash_ids with one id for each block of tokens. Errors name the line.
func Read(r io.Reader, block int) (*Trace, error) { return ReadIn(r, block, time.Millisecond) }

// ReadIn is Read for timestamps in another unit.
func ReadIn(r io.Reader, block int, unit time.Duration) (*Trace, error) {
	buffered := bufio.NewReader(r)
	r = buffered
	if magic, _ := buffered.Peek(2); string(magic) == "\x1f\x8b" {
		var err error
		if r, err = gzip.NewReader(buffered); err != nil {
			return nil, err
		}
	}
	lines := bufio.NewScanner(transform.NewReader(r, unicode.BOMOverride(transform.Nop)))
	lines.Buffer(nil, maxLine)
	t, number := &Trace{Block: block}, 0
	for lines.Scan() {
		number++
		line := bytes.TrimSpace(bytes.TrimPrefix(lines.Bytes(), []byte("\ufeff"))) // concatenated files have several marks
		if len(line) == 0 {
			continue
		}
		request, err := parseLine(line, block, unit)
		if len(t.Requests) == maxRequests {
			err = fmt.Errorf("a trace may have at most %d requests", maxRequests)
		}
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		t.Requests = append(t.Requests, request)
	}
	if err := lines.Err(); errors.Is(err, bufio.ErrTooLong) {
		return nil, fmt.Errorf("line %d: longer than %d MiB; want one request per line", number+1, maxLine>>20)
	} else if err != nil {
		return nil, err
	}
	if len(t.Requests) == 0 {
		return nil, errors.New("the trace has no requests")
	}
	slices.SortStableFunc(t.Requests, func(a, b Request) int { return cmp.Compare(a.At, b.At) })
	first := t.Requests[0].At
	t.MayBeSeconds = unit == time.Millisecond && first > 1e9 && first < 4e9
	for i := range t.Requests {
		t.Requests[i].At = (t.Requests[i].At - first) / 1000
	}
	return t, nil
}

func parseLine(line []byte, block int, unit time.Duration) (r Request, err error) {
	if line[0] != '{' || !json.Valid(line) {
		return r, errors.New("not a JSON object; want one on each line, with timestamp, input_length, output_length and hash_ids")
	}
	object := gjson.ParseBytes(line)
	for _, name := range [...]string{"timestamp", "input_length", "output_length", "hash_ids"} {
		if !object.Get(name).Exists() {
			return r, fmt.Errorf("%s is missing", name)
		}
	}
	count := func(name string, least float64) int {
		v := object.Get(name)
		if err == nil && (v.Type != gjson.Number || v.Num < least || v.Num > maxLength || v.Num != math.Trunc(v.Num)) {
			err = fmt.Errorf("%s must be a whole number from %.0f to %d", name, least, maxLength)
		}
		return int(v.Num)
	}
	at, ids := object.Get("timestamp"), object.Get("hash_ids")
	milliseconds, ok := parseTime(at, unit)
	if !ok {
		return r, errors.New("timestamp must be a number of milliseconds, 0 or more, or a time such as 2025-06-15T12:00:00.25Z")
	}
	if r.At, r.Input, r.Output = milliseconds, count("input_length", 1), count("output_length", 0); err != nil {
		return r, err
	}
	if !ids.IsArray() {
		return r, errors.New("hash_ids must be a list of whole numbers or strings")
	}
	full := r.Input / block
	r.Keys = make([]prefix.Key, 0, min(full+1, len(line)/2))
	for _, id := range ids.ForEach {
		if id.Type == gjson.String {
			r.Keys = append(r.Keys, prefix.Key(xxhash.Sum64String(id.Str)))
			continue
		}
		if id.Type != gjson.Number || id.Num != math.Trunc(id.Num) {
			return r, errors.New("hash_ids must be a list of whole numbers or strings")
		}
		if id.Num < 0 {
			r.Keys = append(r.Keys, prefix.Key(id.Int()))
		} else {
			r.Keys = append(r.Keys, prefix.Key(id.Uint()))
		}
	}
	if n := len(r.Keys); n < full || n > (r.Input+block-1)/block {
		return r, fmt.Errorf("%d hash_ids do not fit %d tokens in blocks of %d; is --block right?", n, r.Input, block)
	}
	r.Keys = r.Keys[:full]
	return r, nil
}

// parseTime returns a timestamp in milliseconds. An ISO 8601 time without a zone counts as UTC.
func parseTime(at gjson.Result, unit time.Duration) (float64, bool) {
	if at.Type == gjson.String {
		for _, zone := range []string{"", "Z"} {
			if t, err := time.Parse(time.RFC3339Nano, strings.Replace(at.Str, " ", "T", 1)+zone); err == nil {
				return float64(t.UnixMicro()) / 1000, true
			}
		}
	}
	milliseconds := at.Num * (float64(unit) / float64(time.Millisecond))
	return milliseconds, at.Type == gjson.Number && milliseconds >= 0 && milliseconds <= maxTime
}
