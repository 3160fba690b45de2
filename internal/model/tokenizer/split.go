package tokenizer

import (
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/dlclark/regexp2/v2"
)

// gpt2Pattern is the expression by which the ByteLevel pre-tokenizer splits a text into words.
const gpt2Pattern = `'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+`

// splitter is a pre-tokenizer that makes a piece of each match of an expression, and of each gap between matches.
type splitter struct {
	re *regexp2.Regexp
	// sameUnicode turns off standIn. It is set for Digits, where Hugging Face has the same version of Unicode as Go.
	sameUnicode bool
}

func newSplitter(pattern string) (splitter, error) {
	re, err := regexp2.Compile(pattern)
	if err != nil {
		return splitter{}, fmt.Errorf("pre-tokenizer pattern %q: %w", pattern, err)
	}
	return splitter{re: re}, nil
}

// split calls piece for each non-empty piece of text, which must be valid UTF-8.
func (s splitter) split(text string, piece func(string) error) error {
	runes := []rune(text)
	if !s.sameUnicode {
		for i, r := range runes {
			runes[i] = standIn(r)
		}
	}
	done := 0 // the number of runes already passed to piece; text holds the rest
	cut := func(end int) error {
		n := 0
		for ; done < end; done++ {
			n += utf8.RuneLen(runes[done])
		}
		if n == 0 {
			return nil
		}
		head := text[:n]
		text = text[n:]
		return piece(head)
	}
	m, err := s.re.FindRunesMatch(runes)
	for ; m != nil && err == nil; m, err = s.re.FindNextMatch(m) {
		if err := cut(m.RuneIndex); err != nil {
			return err
		}
		if err := cut(m.RuneIndex + m.RuneLength); err != nil {
			return err
		}
	}
	if err != nil {
		return fmt.Errorf("splitting the text into words: %w", err)
	}
	return cut(len(runes))
}

// addedToken is a token that is matched in the text as a whole, before pre-tokenization.
type addedToken struct {
	ID         int32  `json:"id"`
	Content    string `json:"content"`
	SingleWord bool   `json:"single_word"`
	LStrip     bool   `json:"lstrip"` // it absorbs the whitespace before it
	RStrip     bool   `json:"rstrip"` // it absorbs the whitespace after it
	Normalized bool   `json:"normalized"`
	Special    bool   `json:"special"`
}

// addedTokens is a set of added tokens that finds leftmost-longest matches. Tokens are indexed by their first byte, longest first.
type addedTokens [256][]addedToken

func (a *addedTokens) add(t addedToken) {
	list := &a[t.Content[0]]
	i, _ := slices.BinarySearchFunc(*list, t, func(x, y addedToken) int { return len(y.Content) - len(x.Content) })
	*list = slices.Insert(*list, i, t)
}

// split calls token for each added token in text, and between for the non-empty text around them, in order.
func (a *addedTokens) split(text string, token func(int32) error, between func(string) error) error {
	for i := 0; i < len(text); {
		candidates := a[text[i]]
		k := slices.IndexFunc(candidates, func(t addedToken) bool { return strings.HasPrefix(text[i:], t.Content) })
		if k < 0 {
			i++
			continue
		}
		t := candidates[k]
		before, after := text[:i], text[i+len(t.Content):]
		if t.LStrip {
			before = strings.TrimRightFunc(before, unicode.IsSpace)
		}
		if t.RStrip {
			after = strings.TrimLeftFunc(after, unicode.IsSpace)
		}
		if before != "" {
			if err := between(before); err != nil {
				return err
			}
		}
		if err := token(t.ID); err != nil {
			return err
		}
		text, i = after, 0
	}
	if text == "" {
		return nil
	}
	return between(text)
}
