package tokenizer

import (
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"
	"golang.org/x/text/unicode/rangetable"
)

// Hugging Face's tokenizers use older versions of Unicode than Go. A later character is unassigned there,
// so it is no letter, and it combines with nothing. These are the characters that they know.
var (
	knownToPatterns = rangetable.Assigned("16.0.0")
	knownToNFC      = rangetable.Assigned("9.0.0")
)

// standIn returns the character that a regular expression should see in place of r.
// Go gives it the category that r has in Unicode 16, and it has r's length in UTF-8.
func standIn(r rune) rune {
	switch {
	case r == '\u0295': // a lowercase letter until Unicode 17
		return '\u0296'
	case r < 0x800 || unicode.Is(knownToPatterns, r):
		return r
	case r <= 0xffff:
		return '\uffff' // never assigned, like MaxRune
	default:
		return unicode.MaxRune
	}
}

// nfc normalizes the text between the characters that Unicode 9 does not have, and copies those.
func nfc(text string) string {
	var out strings.Builder
	done := 0
	for i, r := range text {
		if r > unicode.MaxASCII && !unicode.Is(knownToNFC, r) {
			out.WriteString(compose(text[done:i]))
			n, _ := out.WriteRune(r)
			done = i + n
		}
	}
	return out.String() + compose(text[done:])
}

// compose returns the NFC form of a text. Package norm would break a run of over 30 combining marks with a joiner,
// which Hugging Face does not do. Such a text is therefore composed pair by pair.
func compose(text string) string {
	composed := norm.NFC.String(text)
	if strings.Count(composed, norm.GraphemeJoiner) == strings.Count(text, norm.GraphemeJoiner) {
		return composed
	}
	var out []rune
	base := -1 // the index in out of the last character of class 0
	for _, r := range decompose(text) {
		class := combiningClass(r)
		adjacent := base == len(out)-1
		if base >= 0 && (adjacent || combiningClass(out[len(out)-1]) < class) {
			pair := norm.NFC.String(string([]rune{out[base], r}))
			if one, n := utf8.DecodeRuneInString(pair); n == len(pair) {
				out[base] = one
				continue
			}
		}
		if class == 0 {
			base = len(out)
		}
		out = append(out, r)
	}
	return string(out)
}

// decompose returns the NFD form of a text, without a limit on combining marks.
func decompose(text string) []rune {
	var runes []rune
	for _, r := range text {
		runes = append(runes, []rune(norm.NFD.String(string(r)))...)
	}
	first := 0 // of the present run of marks
	for i := range len(runes) + 1 {
		if i == len(runes) || combiningClass(runes[i]) == 0 {
			slices.SortStableFunc(runes[first:i], func(a, b rune) int { return combiningClass(a) - combiningClass(b) })
			first = i + 1
		}
	}
	return runes
}

func combiningClass(r rune) int { return int(norm.NFD.PropertiesString(string(r)).CCC()) }
