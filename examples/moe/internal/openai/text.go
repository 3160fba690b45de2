package openai

import (
	"bytes"
	"unicode/utf8"
)

// textDecoder turns the bytes of successive tokens into text that is safe to send: it holds back an incomplete UTF-8
// character, and any suffix that could still become a stop string.
type textDecoder struct {
	stop    [][]byte
	partial []byte // the first bytes of an incomplete UTF-8 character
	held    []byte // valid UTF-8 that has not been released
}

func newTextDecoder(stop []string) *textDecoder {
	d := new(textDecoder)
	for _, s := range stop {
		d.stop = append(d.stop, []byte(s))
	}
	return d
}

// add takes the bytes of the next token, and returns the text that can now be sent. If stopped is true, the text ends just before a stop
// string. With last set, nothing is held back.
func (d *textDecoder) add(token []byte, last bool) (text string, stopped bool) {
	d.decode(token, last)
	end := len(d.held)
	for _, s := range d.stop {
		if i := bytes.Index(d.held, s); i >= 0 {
			end, stopped = min(end, i), true
		}
	}
	if !stopped && !last {
		end = d.firstPossibleStop()
	}
	text = string(d.held[:end])
	d.held = d.held[:copy(d.held, d.held[end:])]
	return text, stopped
}

// decode moves complete characters to held. Each maximal invalid sequence becomes one U+FFFD, as in transformers.
func (d *textDecoder) decode(token []byte, last bool) {
	d.partial = append(d.partial, token...)
	rest := d.partial
	for len(rest) > 0 && (last || utf8.FullRune(rest)) {
		r, n := utf8.DecodeRune(rest)
		for r == utf8.RuneError && n < len(rest) && !utf8.FullRune(rest[:n+1]) {
			n++
		}
		d.held = utf8.AppendRune(d.held, r)
		rest = rest[n:]
	}
	d.partial = d.partial[:copy(d.partial, rest)]
}

// firstPossibleStop returns the start of the longest suffix of held that is a prefix of a stop string, or len(held).
func (d *textDecoder) firstPossibleStop() int {
	for i := range d.held {
		for _, s := range d.stop {
			if bytes.HasPrefix(s, d.held[i:]) {
				return i
			}
		}
	}
	return len(d.held)
}
