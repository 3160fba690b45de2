// Package replay runs the conductor's policy on a trace of requests, with simulated engines and a virtual clock.
//
// # The engines
//
// A prefiller computes one prompt at a time and has an LRU cache. A fetch blocks it, and waits for the sender's
// link. A decoder runs a continuous batch, and requests wait if its memory is full. TBT is the mean of a request's
// longest tenth of intervals, as in the paper.
package replay

import (
	"bufio"
	"cmp"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/serry-project/serry/internal/proxy/prefix"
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
	Keys          []prefix.Key // the keys of the complete blocks; empty if the trace has no hash_ids
}

// Trace is requests in the order of their arrival.
type Trace struct {
	Block    int // tokens per key
	Requests []Request

	// Understood tells the user how the file was read: its format, the fields that were used, and the unit of its times.
	Understood string
	// MayBeSeconds is set if the timestamps were read as milliseconds, but are more plausible in seconds.
	MayBeSeconds bool
}

// Read reads a trace as JSON lines, a JSON array or CSV, which may be compressed with gzip. A request has a timestamp in
// milliseconds, input_length, output_length, and optionally hash_ids with one id for each block of tokens. Errors name the line.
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
	b := &traceBuilder{trace: Trace{Block: block}, unit: unit}
	format, err := readRecords(transform.NewReader(r, unicode.BOMOverride(transform.Nop)), b.add)
	if err != nil {
		return nil, err
	}
	return b.finish(format)
}

// traceBuilder turns records into requests, and checks that they all mean the same by their fields.
type traceBuilder struct {
	trace Trace
	unit  time.Duration

	names          [fieldCount]string // as the file spells them
	clock          string             // the kind of the timestamps
	fractions      bool               // some timestamp is not a whole number
	hasIDs, hasNot bool               // some request with a complete block has hash_ids, or has none
}

func (b *traceBuilder) add(rec *record) (err error) {
	if len(b.trace.Requests) == maxRequests {
		return fmt.Errorf("a trace may have at most %d requests", maxRequests)
	}
	for i, v := range rec {
		if v.name == "" && i != idsField {
			return fmt.Errorf("%s is missing; it may also be named %s", fieldNames[i][0], strings.Join(fieldNames[i][1:], ", "))
		}
		if b.names[i] == "" {
			b.names[i] = strings.Clone(v.name)
		}
	}
	var r Request
	var clock string
	if r.At, clock, err = rec[timeField].milliseconds(b.unit); err != nil {
		return err
	}
	b.clock = cmp.Or(b.clock, clock)
	if clock != b.clock {
		return fmt.Errorf("%s is in %s, but the earlier ones are in %s", rec[timeField].name, clock, b.clock)
	}
	b.fractions = b.fractions || r.At != math.Trunc(r.At)
	if r.Input, err = rec[inputField].count(1); err != nil {
		return err
	}
	if r.Output, err = rec[outputField].count(0); err != nil {
		return err
	}
	if r.Keys, err = b.keys(rec[idsField], r.Input); err != nil {
		return err
	}
	b.trace.Requests = append(b.trace.Requests, r)
	return nil
}

// keys returns the keys of a prompt's complete blocks.
func (b *traceBuilder) keys(ids value, tokens int) ([]prefix.Key, error) {
	block := b.trace.Block
	full, given := tokens/block, ids.text != ""
	if full > 0 {
		b.hasIDs, b.hasNot = b.hasIDs || given, b.hasNot || !given
	}
	if b.hasIDs && b.hasNot {
		return nil, errors.New("hash_ids must be given for all requests or for none")
	}
	if !given {
		return nil, nil
	}
	keys, err := ids.keys()
	if err != nil {
		return nil, err
	}
	if n := len(keys); n < full || n > (tokens+block-1)/block {
		return nil, fmt.Errorf("%d hash_ids do not fit %d tokens in blocks of %d; is --block right?", n, tokens, block)
	}
	return keys[:full], nil
}

func (b *traceBuilder) finish(format string) (*Trace, error) {
	t := &b.trace
	if len(t.Requests) == 0 {
		return nil, errors.New("the trace has no requests")
	}
	slices.SortStableFunc(t.Requests, func(a, b Request) int { return cmp.Compare(a.At, b.At) })
	first := t.Requests[0].At
	for i := range t.Requests {
		t.Requests[i].At = (t.Requests[i].At - first) / 1000
	}
	// A clock that counts seconds gives a Unix time of this century, or fractions and a rate that is 1,000 times too high.
	duration := t.Requests[len(t.Requests)-1].At
	tooFast := b.fractions && duration > 0 && float64(len(t.Requests)-1) > 100*duration
	if b.clock == inMilliseconds && tooFast && first > 40000 && first < 60000 && duration < 0.031 {
		return nil, fmt.Errorf("%s looks like a spreadsheet's days since 1900; format the column as yyyy-mm-dd hh:mm:ss.000", b.names[timeField])
	}
	t.MayBeSeconds = b.clock == inMilliseconds && (first > 1e9 && first < 4e9 || tooFast)

	prefixes := "no hash_ids, so no two prompts share a prefix"
	if b.hasIDs || b.names[idsField] != "" && !b.hasNot {
		prefixes = fmt.Sprintf("%q for blocks of %d tokens", b.names[idsField], t.Block)
	}
	t.Understood = fmt.Sprintf("%s with %q in %s, %q tokens in, %q tokens out, and %s",
		format, b.names[timeField], b.clock, b.names[inputField], b.names[outputField], prefixes)
	return t, nil
}
