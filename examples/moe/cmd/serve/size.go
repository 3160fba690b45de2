package main

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/base/knob"
)

// byteSize is a flag for an amount of memory. kB, MB, GB and TB are powers of 1000. K, Ki and KiB, and so on, are powers
// of 1024. Case and spaces do not matter.
type byteSize int64

var sizePattern = regexp.MustCompile(`^(\d+\.?\d*|\.\d+)(?:([kmgt])(i?)(b?)|b|bytes?)?$`)

func (b *byteSize) Set(text string) error {
	m := sizePattern.FindStringSubmatch(strings.ToLower(strings.Join(strings.Fields(text), "")))
	if m == nil {
		return errors.New("want a size such as 512MiB, 2G or 1.5GB, without commas")
	}
	n, err := strconv.ParseFloat(m[1], 64)
	if m[2] != "" {
		base := 1024.0
		if m[3] == "" && m[4] != "" {
			base = 1000
		}
		n *= math.Pow(base, float64(1+strings.Index("kmgt", m[2])))
	}
	if err != nil || n < 1 || n > 1<<50 {
		return errors.New("want a size from 1 byte to 1024TiB, with its unit")
	}
	*b = byteSize(math.Round(n))
	return nil
}

func (b *byteSize) String() string {
	if *b == 0 {
		return "" // not set, so the help shows no default
	}
	return knob.Bytes(int64(*b))
}

func (b *byteSize) Type() string { return "size" }
