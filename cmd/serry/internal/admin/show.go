package admin

import (
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/serry-project/serry/store/info"
)

// KeyText returns a key for display. A key that would be ambiguous or unprintable on one line is quoted, with Go's escapes.
func KeyText(key string) string {
	if key == "" || key[0] == '"' || strings.TrimSpace(key) != key || !utf8.ValidString(key) ||
		strings.ContainsFunc(key, func(r rune) bool { return !strconv.IsPrint(r) }) {
		return strconv.Quote(key)
	}
	return key
}

// Object is an info.Object for JSON output. JSON strings cannot hold arbitrary bytes, so only KeyText is exact for every key.
type Object struct {
	info.Object
	KeyText string `json:"key_text"`
}

// Show returns o with its KeyText.
func Show(o info.Object) Object { return Object{o, KeyText(o.Key)} }

// Usage sums the sizes and contents of some segments.
type Usage struct{ Size, Used, Copies, Fragmented int64 }

func (u *Usage) add(s *info.Segment) {
	u.Size, u.Used, u.Copies, u.Fragmented = u.Size+s.Size, u.Used+s.Used, u.Copies+s.Copies, u.Fragmented+s.Fragmented
}

// Tiers sums the segments that are not away.
func Tiers(segments []info.Segment) (memory, disk Usage) {
	for _, s := range segments {
		switch {
		case s.State == "away":
		case s.Disk:
			disk.add(&s)
		default:
			memory.add(&s)
		}
	}
	return memory, disk
}

// Tier returns "disk" or "memory".
func Tier(disk bool) string {
	if disk {
		return "disk"
	}
	return "memory"
}
