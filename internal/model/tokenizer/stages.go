package tokenizer

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dlclark/regexp2/v2"
)

// metaspace is how SentencePiece spells a space.
const metaspace = "▁"

// stage is a normalizer, pre-tokenizer, post-processor or decoder.
type stage struct {
	Type             string                                                  `json:"type"`
	Normalizers      []*stage                                                `json:"normalizers"`
	PreTokenizers    []*stage                                                `json:"pretokenizers"`
	Processors       []*stage                                                `json:"processors"`
	Decoders         []*stage                                                `json:"decoders"`
	AddPrefixSpace   *bool                                                   `json:"add_prefix_space"`
	UseRegex         *bool                                                   `json:"use_regex"`
	IndividualDigits bool                                                    `json:"individual_digits"`
	Pattern          struct{ Regex, String string }                          `json:"pattern"`
	Behavior         string                                                  `json:"behavior"`
	Prepend          string                                                  `json:"prepend"`
	Content          string                                                  `json:"content"`
	Replacement      string                                                  `json:"replacement"`
	PrependScheme    string                                                  `json:"prepend_scheme"`
	Split            *bool                                                   `json:"split"`
	Single           []struct{ Sequence, SpecialToken *struct{ ID string } } `json:"single"`
	SpecialTokens    map[string]struct{ IDs []int32 }                        `json:"special_tokens"`
}

// flatten returns the stages in order, with each Sequence replaced by its members.
func (s *stage) flatten() (all []*stage) {
	if s == nil {
		return nil
	}
	if s.Type != "Sequence" {
		return []*stage{s}
	}
	for _, members := range [][]*stage{s.Normalizers, s.PreTokenizers, s.Processors, s.Decoders} {
		for _, m := range members {
			all = append(all, m.flatten()...)
		}
	}
	return all
}

// replacesSpaces reports whether a normalizer turns each space into the metaspace.
func (s *stage) replacesSpaces() bool {
	return s.Type == "Replace" && s.Pattern.String == " " && s.Content == metaspace
}

func (f *tokenizerFile) buildNormalizers(t *Tokenizer) error {
	for _, s := range f.Normalizer.flatten() {
		switch {
		case s.Type == "NFC":
			t.normalizers = append(t.normalizers, nfc)
		case s.Type == "Prepend" && s.Prepend == metaspace:
			t.normalizers = append(t.normalizers, func(text string) string { return metaspace + text })
		case s.replacesSpaces():
			t.normalizers = append(t.normalizers, replaceSpaces)
		default:
			return unsupported("normalizer %q", s.Type)
		}
	}
	return nil
}

func replaceSpaces(text string) string { return strings.ReplaceAll(text, " ", metaspace) }

func (f *tokenizerFile) buildPreTokenizers(t *Tokenizer) error {
	pre := f.PreTokenizer.flatten()
	noSpaces := slices.ContainsFunc(f.Normalizer.flatten(), (*stage).replacesSpaces)
	for i, s := range pre {
		var pattern string
		var err error
		switch {
		case s.Type == "ByteLevel" && f.Model.ByteFallback:
			err = unsupported("byte_fallback together with ByteLevel")
		case s.Type == "ByteLevel" && i != len(pre)-1:
			err = unsupported("a pre-tokenizer after ByteLevel")
		case s.Type == "Metaspace" && i == 0 && f.Model.ByteFallback:
			pattern, err = s.buildMetaspace(t)
		case s.Type == "Split" && s.Pattern.String == " " && noSpaces: // Gemma has this stage; it does nothing, as no spaces are left
		default:
			pattern, err = s.splitPattern()
		}
		if err != nil {
			return err
		}
		if pattern != "" {
			sp, err := newSplitter(pattern)
			if err != nil {
				return err
			}
			sp.sameUnicode = s.Type == "Digits"
			t.splitters = append(t.splitters, sp)
		}
	}
	if !f.Model.ByteFallback && (len(pre) == 0 || pre[len(pre)-1].Type != "ByteLevel") {
		return unsupported("a pre-tokenizer without ByteLevel")
	}
	return nil
}

// buildMetaspace sets t.prependScheme, and returns the expression by which the stage splits, if it does.
func (s *stage) buildMetaspace(t *Tokenizer) (pattern string, err error) {
	t.prependScheme = cmp.Or(s.PrependScheme, "always")
	if s.AddPrefixSpace != nil && !*s.AddPrefixSpace {
		t.prependScheme = "never"
	}
	if s.Replacement != metaspace || !slices.Contains([]string{"always", "first", "never"}, t.prependScheme) {
		return "", unsupported("Metaspace with replacement %q and prepend_scheme %q", s.Replacement, t.prependScheme)
	}
	if s.Split != nil && !*s.Split {
		return "", nil
	}
	return metaspace + "[^" + metaspace + "]*", nil
}

// splitPattern returns the expression by which a pre-tokenizer splits, or "" if it does not split.
func (s *stage) splitPattern() (string, error) {
	switch {
	case s.Type == "ByteLevel" && s.AddPrefixSpace != nil && *s.AddPrefixSpace:
		return "", unsupported("add_prefix_space")
	case s.Type == "ByteLevel" && s.UseRegex != nil && !*s.UseRegex:
		return "", nil
	case s.Type == "ByteLevel":
		return gpt2Pattern, nil
	case s.Type == "Digits" && s.IndividualDigits:
		return `\p{N}`, nil
	case s.Type == "Digits":
		return `\p{N}+`, nil
	case s.Type != "Split":
		return "", unsupported("pre-tokenizer %q", s.Type)
	case s.Behavior != "Isolated":
		return "", unsupported("a Split pre-tokenizer with behavior %q", s.Behavior)
	case s.Pattern.Regex != "": // Isolated keeps matches and gaps alike, so "invert" changes nothing
		return s.Pattern.Regex, nil
	}
	return regexp2.Escape(s.Pattern.String), nil
}

// buildPostProcessors finds the tokens that go around a prompt. It needs the complete vocabulary.
func (f *tokenizerFile) buildPostProcessors(t *Tokenizer) error {
	for _, s := range f.PostProcessor.flatten() {
		if s.Type == "ByteLevel" { // it changes only the tokens' offsets, which we do not report
			continue
		}
		if s.Type != "TemplateProcessing" {
			return unsupported("post-processor %q", s.Type)
		}
		var around [2][]int32 // before and after the text
		texts := 0
		for _, piece := range s.Single {
			if piece.SpecialToken == nil {
				texts++
				continue
			}
			ids := s.SpecialTokens[piece.SpecialToken.ID].IDs
			if len(ids) == 0 || slices.Min(ids) < 0 || int(slices.Max(ids)) >= t.Vocab() {
				return fmt.Errorf("the post-processor adds %q, which is not in the vocabulary", piece.SpecialToken.ID)
			}
			around[min(texts, 1)] = append(around[min(texts, 1)], ids...)
		}
		if texts != 1 {
			return errors.New("the post-processor's template must have the text exactly once")
		}
		t.before, t.after = append(around[0], t.before...), append(t.after, around[1]...)
	}
	return nil
}

// checkDecoders refuses decoders under which TokenBytes would be wrong.
func (f *tokenizerFile) checkDecoders(*Tokenizer) error {
	d := f.Decoder.flatten()
	if !f.Model.ByteFallback {
		if len(d) != 1 || d[0].Type != "ByteLevel" {
			return unsupported("a decoder other than ByteLevel")
		}
		return nil
	}
	for _, s := range d {
		restoresSpaces := s.Type == "Metaspace" || s.Type == "Replace" && s.Pattern.String == metaspace && s.Content == " "
		if !restoresSpaces && s.Type != "ByteFallback" && s.Type != "Fuse" && s.Type != "Strip" {
			return unsupported("decoder %q", s.Type)
		}
	}
	return nil
}
