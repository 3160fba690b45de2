// Package bytesize reads and writes numbers of bytes, for flags, variables and messages.
package bytesize

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
)

var syntax = regexp.MustCompile(`^\+?(\d+\.?\d*|\.\d+)[\s\p{Zs}]*(?:([kmgt])(i?)(b?)|b|bytes?)?$`)

// Parse reads a size such as 4096, 64k, 1Gi, 1.5 GB or 2MiB. Every unit is a power of 1024. A fraction needs a unit.
func Parse(text string) (int64, bool) { return parse(text, 1024) }

// ParseSI is like Parse, but kB, MB, GB and TB are powers of 1000. It exists for the flags that were released with that meaning.
func ParseSI(text string) (int64, bool) { return parse(text, 1000) }

func parse(text string, kB int64) (int64, bool) {
	m := syntax.FindStringSubmatch(strings.ToLower(strings.TrimSpace(text)))
	if m == nil {
		return 0, false
	}
	base, unit := int64(1024), int64(1)
	if m[3] == "" && m[4] != "" {
		base = kB
	}
	if m[2] != "" {
		for range 1 + strings.Index("kmgt", m[2]) {
			unit *= base
		}
	}
	if n, err := strconv.ParseInt(m[1], 10, 64); err == nil {
		return n * unit, n <= math.MaxInt64/unit
	}
	f, err := strconv.ParseFloat(m[1], 64)
	f *= float64(unit)
	if base == 1000 { // round, because a fraction such as 2.3 has no exact binary form
		f = math.Round(f)
	}
	return int64(f), err == nil && (unit > 1 || f == math.Trunc(f)) && f < math.MaxInt64
}

// Text formats a size for messages. It prints a whole number of up to four digits where that is exact, as in 8 B or 1280 KiB. Otherwise it
// rounds to three digits, as in 19.5 GiB.
func Text[N ~int | ~int64 | ~uint64](n N) string {
	if n < 1024 {
		return fmt.Sprintf("%d B", n)
	}
	value, unit := float64(n)/1024, 0
	for ; value >= 1024; unit++ {
		if whole := value == math.Trunc(value); whole && value < 1e4 && math.Mod(value, 1024) != 0 {
			break
		}
		value /= 1024
	}
	if value >= 100 {
		return fmt.Sprintf("%.0f %ciB", value, "KMGTPE"[unit])
	}
	return fmt.Sprintf("%.3g %ciB", value, "KMGTPE"[unit])
}

// Exact writes a size that Parse reads back unchanged: 64KiB, 1536.
func Exact(n int64) string {
	for shift := 30; shift > 0; shift -= 10 {
		if n > 0 && n%(1<<shift) == 0 {
			return fmt.Sprintf("%d%ciB", n>>shift, "KMG"[shift/10-1])
		}
	}
	return strconv.FormatInt(n, 10)
}
