package bench

import (
	"fmt"
	"strconv"
	"strings"
)

// bitsPerSecond parses a rate in tc's notation, such as 500mbit. It returns 0 unless the rate is from 1mbit to 100gbit.
func bitsPerSecond(rate string) uint64 {
	for suffix, unit := range map[string]float64{"mbit": 1e6, "gbit": 1e9} {
		number, ok := strings.CutSuffix(strings.ToLower(rate), suffix)
		if n, err := strconv.ParseFloat(number, 64); ok && err == nil && 1e6 <= n*unit && n*unit <= 100e9 {
			return uint64(n * unit)
		}
	}
	return 0
}

// sent runs f, which makes the given number of calls, and returns the bytes that each of the team's hosts sent per call.
func (t *team) sent(calls int, f func() error) ([]int64, error) {
	before, err := t.counters()
	if err == nil {
		err = f()
	}
	if err != nil {
		return nil, err
	}
	sent, err := t.counters()
	for i := range sent {
		sent[i] = (sent[i] - before[i]) / int64(calls)
	}
	return sent, err
}

func (t *team) counters() (sent []int64, err error) {
	for i, h := range t.hosts {
		n, err := h.Sent()
		if err != nil {
			return nil, fmt.Errorf("bench: reading the byte counter of host %d: %w", i, err)
		}
		sent = append(sent, int64(n))
	}
	return sent, nil
}
