package slots

import (
	"strconv"
	"strings"
)

// Ranks formats a sorted list of ranks for messages: "rank 7", "ranks 0-3,7".
func Ranks(rs []int) string {
	if len(rs) == 1 {
		return "rank " + strconv.Itoa(rs[0])
	}
	return "ranks " + List(rs)
}

// List formats a sorted list of numbers, with ranges: "0-3,7".
func List(rs []int) string {
	var b strings.Builder
	for i := 0; i < len(rs); {
		j := i
		for j+1 < len(rs) && rs[j+1] == rs[j]+1 {
			j++
		}
		if i > 0 {
			b.WriteByte(',')
		}
		b.WriteString(strconv.Itoa(rs[i]))
		if j > i {
			b.WriteString("-" + strconv.Itoa(rs[j]))
		}
		i = j + 1
	}
	return b.String()
}
