package main

import (
	"errors"
	"strings"

	"github.com/serry-project/serry/internal/base/bytesize"
)

// byteSize is a flag for an amount of memory, in which kB, MB, GB and TB are powers of 1000.
type byteSize int64

func (b *byteSize) Set(text string) error {
	n, ok := bytesize.ParseSI(strings.Join(strings.Fields(text), ""))
	if !ok || n < 1 || n > 1<<50 {
		return errors.New("want a size from 1 byte to 1024TiB, such as 512MiB, 2G or 1.5GB, without commas")
	}
	*b = byteSize(n)
	return nil
}

func (b *byteSize) String() string {
	if *b == 0 {
		return "" // not set, so the help shows no default
	}
	return bytesize.Exact(int64(*b))
}

func (b *byteSize) Type() string { return "size" }
