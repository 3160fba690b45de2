package knob

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
)

// errBad is replaced by an Error that says what is allowed.
var errBad = errors.New("bad value")

func text(name, def string) *Knob[string] {
	return &Knob[string]{name: name, kind: "string", def: def, allowed: "any text",
		parse: func(s string) (string, error) { return s, nil }}
}

func address(name string) *Knob[string] {
	return &Knob[string]{name: name, kind: "address", allowed: "host:port or :port, with a port from 0 to 65535",
		parse: func(s string) (string, error) {
			_, port, err := net.SplitHostPort(s)
			if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil {
				return "", errBad
			}
			return s, nil
		}}
}

func network(name string) *Knob[netip.Prefix] {
	return &Knob[netip.Prefix]{name: name, kind: "network", allowed: "a network such as 10.2.0.0/16",
		parse: func(s string) (netip.Prefix, error) {
			p, err := netip.ParsePrefix(s)
			if err != nil {
				return p, errBad
			}
			return p, nil
		}}
}

func list(name, def string) *Knob[[]string] {
	return &Knob[[]string]{name: name, kind: "list", def: def, allowed: "values separated by commas",
		parse: func(s string) ([]string, error) {
			var vs []string
			for v := range strings.SplitSeq(s, ",") {
				v = strings.TrimSpace(v)
				if v != "" {
					vs = append(vs, v)
				}
			}
			return vs, nil
		}}
}

// synonyms maps other spellings to the values of a choice. The first listed value that the choice allows is used.
var synonyms = map[string][]string{
	"on": {"on", "auto"}, "off": {"off"}, "none": {"off"}, "never": {"off"}, "always": {"on"},
	"warning": {"warn"}, "err": {"error"}, "trace": {"debug"},
}

func oneOf(name, def string, values ...string) *Knob[string] {
	last := len(values) - 1
	return &Knob[string]{name: name, kind: "one of", def: def,
		allowed: strings.Join(values[:last], ", ") + " or " + values[last],
		parse: func(s string) (string, error) {
			s = strings.ReplaceAll(strings.ToLower(s), "_", "-")
			if on, err := parseBool(s); err == nil && slices.Contains(values, "off") {
				s = "off"
				if on {
					s = "on"
				}
			}
			for _, v := range append([]string{s}, synonyms[s]...) {
				if slices.Contains(values, v) {
					return v, nil
				}
			}
			return "", errBad
		}}
}

// numbered is oneOf, and also takes the index of a value. A greater number means the last one.
func numbered(name, def string, values ...string) *Knob[string] {
	k := oneOf(name, def, values...)
	byName := k.parse
	k.parse = func(s string) (string, error) {
		if i, err := strconv.Atoi(s); err == nil && i >= 0 {
			return values[min(i, len(values)-1)], nil
		}
		return byName(s)
	}
	return k
}

func boolean(name, def string) *Knob[bool] {
	return &Knob[bool]{name: name, kind: "bool", def: def, allowed: "on or off (1, 0, true, false, yes, no)", parse: parseBool}
}

func parseBool(s string) (bool, error) {
	switch strings.ToLower(s) {
	case "on", "1", "true", "t", "yes", "y", "enable", "enabled":
		return true, nil
	case "off", "0", "false", "f", "no", "n", "disable", "disabled":
		return false, nil
	}
	return false, errBad
}

// counter is a number from 0 that may also be written as a boolean.
func counter(name, def string) *Knob[int] {
	k := integer(name, def, 0, 1<<30)
	number := k.parse
	k.allowed = "on, off or a number from 0"
	k.parse = func(s string) (int, error) {
		switch on, err := parseBool(s); {
		case err != nil:
			return number(s)
		case on:
			return 1, nil
		}
		return 0, nil
	}
	return k
}

func integer(name, def string, low, high int) *Knob[int] {
	return &Knob[int]{name: name, kind: "int", def: def, allowed: fmt.Sprintf("a number from %d to %d", low, high),
		parse: func(s string) (int, error) {
			v, err := strconv.Atoi(s)
			if err != nil || v < low || v > high {
				return 0, errBad
			}
			return v, nil
		}}
}

// Range is the value of a sizeRange. It is zero if the variable is not set.
type Range struct{ Min, Max int }

func sizeRange(name string, high int) *Knob[Range] {
	return &Knob[Range]{name: name, kind: "range", allowed: fmt.Sprintf("two numbers from 1 to %d, such as 8:32", high),
		parse: func(s string) (r Range, err error) {
			low, top, _ := strings.Cut(s, ":")
			r.Min, _ = strconv.Atoi(low)
			r.Max, _ = strconv.Atoi(top)
			if r.Min < 1 || r.Max < r.Min || r.Max > high {
				return Range{}, errBad
			}
			return r, nil
		}}
}

func duration(name, def string, low, high time.Duration) *Knob[time.Duration] {
	return &Knob[time.Duration]{name: name, kind: "duration", def: def,
		allowed: fmt.Sprintf("a duration such as 100ms or 1.5s (a bare number is seconds), from %v to %v", low, high),
		parse: func(s string) (time.Duration, error) {
			v, err := ParseDuration(s)
			if err != nil || v < low || v > high {
				return 0, errBad
			}
			return v, nil
		}}
}

func size(name, def string, low, high int64) *Knob[int64] {
	return &Knob[int64]{name: name, kind: "bytes", def: def,
		allowed: fmt.Sprintf("a size such as 65536, 64KiB or 1G, from %s to %s", bytesize.Exact(low), bytesize.Exact(high)),
		parse: func(s string) (int64, error) {
			v, ok := bytesize.Parse(s)
			if !ok || v < low || v > high {
				return 0, errBad
			}
			return v, nil
		}}
}

var timeUnits = strings.NewReplacer(" ", "", "milliseconds", "ms", "msec", "ms", "seconds", "s", "second", "s", "secs", "s", "sec", "s",
	"minutes", "m", "minute", "m", "mins", "m", "min", "m", "hours", "h", "hour", "h")

// ParseDuration reads a duration such as 100ms, 1m30s or "2 min". A bare number is seconds.
func ParseDuration(s string) (time.Duration, error) {
	s = strings.ToLower(strings.TrimSpace(s))
	if _, err := strconv.ParseFloat(s, 64); err == nil {
		s += "s"
	}
	d, err := time.ParseDuration(timeUnits.Replace(s))
	if err != nil {
		return 0, errors.New("want a duration such as 100ms, 5s or 2m")
	}
	return d, nil
}
