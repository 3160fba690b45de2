package bench

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"

	"github.com/serry-project/serry/internal/base/slots"
)

// UsageError reports flags whose values are invalid, alone or in combination.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }

// Unwrap returns the errors of all flags, joined.
func (e *UsageError) Unwrap() error { return e.Err }

// ExitStatus returns the exit code of a usage error.
func (e *UsageError) ExitStatus() int { return 2 }

// maxFlagValue is the upper limit of counts and sizes in flags: more than any real run needs, and far from overflow.
const maxFlagValue = 1 << 40

// checks collects the errors in the values of flags.
type checks []error

// that records an error for a flag's value unless ok is true. want describes the valid values.
func (c *checks) that(ok bool, flag string, value any, want string, a ...any) {
	if !ok {
		*c = append(*c, fmt.Errorf("--%s %v: want %s", flag, value, fmt.Sprintf(want, a...)))
	}
}

func (c *checks) number(flag string, v, low, high int) {
	c.that(low <= v && v <= high, flag, v, "a number from %d to %d", low, high)
}

func (c *checks) ranks(v, low int) { c.number("ranks", v, low, slots.Max) }

func (c *checks) links(v string) {
	c.that(v == "auto" || v == "tcp" || v == "rdma", "links", v, "auto, tcp or rdma")
}

func (c *checks) shape(s shape, ranks, replicas int) {
	c.number("tokens", s.Tokens, 1, 1<<20)
	c.number("hidden", s.Hidden, 1, 1<<20)
	c.number("experts", s.Experts, 1, 1<<16)
	c.that(1 <= s.TopK && s.TopK <= s.Experts, "topk", s.TopK, "a number from 1 to %d, the number of experts", s.Experts)
	c.that(replicas <= s.Replicas && s.Replicas <= ranks, "replicas", s.Replicas, "a number from %d to %d, the number of ranks", replicas, ranks)
}

func (c checks) err() error {
	if len(c) == 0 {
		return nil
	}
	return &UsageError{errors.Join(c...)}
}

// size is a flag value for a number of bytes, with an optional unit such as KiB.
type size int64

func (s *size) String() string {
	text := bytesize.Exact(int64(*s))
	return strings.TrimSuffix(text, "B") + "B"
}

// Type implements pflag.Value.
func (s *size) Type() string { return "bytes" }

// Set implements pflag.Value.
func (s *size) Set(text string) error {
	n, ok := bytesize.Parse(text)
	if !ok || n > maxFlagValue {
		return errors.New("want a number of bytes, such as 8, 64KiB, 256MiB or 1GiB")
	}
	*s = size(n)
	return nil
}

// sizes is a flag value for a comma-separated list of sizes.
type sizes []int64

func (s *sizes) String() string {
	var texts []string
	for _, n := range *s {
		texts = append(texts, (*size)(&n).String())
	}
	return strings.Join(texts, ",")
}

// Type implements pflag.Value.
func (s *sizes) Type() string { return "list" }

// Set implements pflag.Value.
func (s *sizes) Set(text string) error {
	*s = nil
	for one := range strings.SplitSeq(text, ",") {
		var n size
		if err := n.Set(strings.TrimSpace(one)); err != nil {
			return err
		}
		*s = append(*s, int64(n))
	}
	return nil
}

// part returns the fraction p of a count, and at least 1.
func part(of int, p float64) int { return max(1, int(float64(of)*p)) }

// partOf returns the fraction p of a duration, and at least 100 ms, so that there is still something to measure.
func partOf(d time.Duration, p float64) time.Duration {
	return max(100*time.Millisecond, time.Duration(float64(d)*p))
}
