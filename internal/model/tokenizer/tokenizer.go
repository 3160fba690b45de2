// Package tokenizer converts between text and token ids with a model's own tokenizer.json, and renders its chat
// template.
//
// It implements the BPE pipelines of Hugging Face's tokenizers library: byte-level, and SentencePiece's with byte fallback.
// A file that needs any other feature is refused by Load.
//
// The pipeline is written here because github.com/sugarme/tokenizer splits whitespace differently from
// transformers, and the bindings to the Rust library need cgo. Regular expressions and Jinja come from libraries.
package tokenizer

import (
	"errors"
	"math"
	"slices"
	"strings"
	"unicode/utf8"
)

// ErrTooLong is returned by EncodeAtMost for a text with more tokens than the limit.
var ErrTooLong = errors.New("the text has too many tokens")

// Tokenizer converts between text and token ids for one model. It is immutable and safe for concurrent use.
type Tokenizer struct {
	bytesOnly bool // a token is a byte, and none of the pipeline applies

	raw           addedTokens // matched before normalization
	normalizers   []func(string) string
	normalized    addedTokens // matched after normalization
	prependScheme string      // of the Metaspace pre-tokenizer: always, first or never; empty if there is none
	splitters     []splitter
	bpe           *bpe

	before, after []int32 // what the post-processor puts around a prompt
	configuredBOS []int32 // what add_bos_token puts before it; nil if nothing

	text [][]byte // each token's bytes, by id; nil for special tokens
	eos  []int32
	chat *chatTemplate // nil if the model has none
}

// Bytes returns the tokenizer of the embedded model: a token is a byte, and the zero byte ends a text. The model knows no
// roles, so Chat joins the contents of the messages with newlines.
func Bytes() *Tokenizer {
	t := &Tokenizer{bytesOnly: true, text: make([][]byte, 256), eos: []int32{0}}
	for b := 1; b < 256; b++ {
		t.text[b] = []byte{byte(b)}
	}
	return t
}

// Vocab returns the largest token id plus one. A model's vocabulary may be padded beyond it.
func (t *Tokenizer) Vocab() int { return len(t.text) }

// EOS returns the tokens that end a generated text.
func (t *Tokenizer) EOS() []int32 { return slices.Clone(t.eos) }

// TokenBytes returns the bytes of a token, which may be part of a UTF-8 character. It returns nil for special tokens and
// unknown ids. The caller must not modify the result.
func (t *Tokenizer) TokenBytes(id int32) []byte {
	if id < 0 || int(id) >= len(t.text) {
		return nil
	}
	return t.text[id]
}

// Encode returns the token ids of a text. As in transformers, special tokens that are spelled out in the text become
// their ids. It adds no BOS token, so it suits the result of Chat, whose template writes its own. It takes O(n log n) time.
func (t *Tokenizer) Encode(text string) ([]int32, error) { return t.EncodeAtMost(text, math.MaxInt) }

// EncodeAtMost is Encode, but stops with ErrTooLong as soon as the text is known to have more than limit tokens.
func (t *Tokenizer) EncodeAtMost(text string, limit int) ([]int32, error) {
	if t.bytesOnly {
		if len(text) > limit {
			return nil, ErrTooLong
		}
		ids := make([]int32, len(text))
		for i := range ids {
			ids[i] = int32(text[i])
		}
		return ids, nil
	}
	if !utf8.ValidString(text) {
		return nil, errors.New("the text is not valid UTF-8")
	}
	e := encoder{t: t, limit: limit}
	if err := t.raw.split(text, e.token, e.normalize); err != nil {
		return nil, err
	}
	return e.ids, nil
}

// EncodePrompt is like EncodeAtMost, but for the prompt of a completion: it adds the model's special tokens, such as BOS. The engines
// differ in which ones they add. vLLM follows the post-processor in tokenizer.json, and SGLang prefers add_bos_token in
// tokenizer_config.json.
func (t *Tokenizer) EncodePrompt(text string, limit int, asSGLang bool) ([]int32, error) {
	before, after := t.before, t.after
	if asSGLang && t.configuredBOS != nil {
		before, after = t.configuredBOS, nil
	}
	ids, err := t.EncodeAtMost(text, limit-len(before)-len(after))
	if err != nil {
		return nil, err
	}
	ids = append(slices.Insert(ids, 0, before...), after...)
	if len(ids) > limit {
		return nil, ErrTooLong
	}
	return ids, nil
}

func (t *Tokenizer) normalize(text string) string {
	for _, normalize := range t.normalizers {
		text = normalize(text)
	}
	return text
}

// encoder is the state of one call of Encode. Its methods are the stages of the pipeline.
type encoder struct {
	t       *Tokenizer
	limit   int
	ids     []int32
	scratch mergeScratch
}

func (e *encoder) token(id int32) error {
	e.ids = append(e.ids, id)
	return e.checkLimit()
}

func (e *encoder) normalize(text string) error {
	return e.t.normalized.split(e.t.normalize(text), e.token, e.markSpaces)
}

// markSpaces applies the Metaspace pre-tokenizer, if there is one, to a text between added tokens.
func (e *encoder) markSpaces(text string) error {
	if scheme := e.t.prependScheme; scheme != "" {
		text = replaceSpaces(text)
		if (scheme == "always" || scheme == "first" && len(e.ids) == 0) && !strings.HasPrefix(text, metaspace) {
			text = metaspace + text
		}
	}
	return e.preTokenize(text, e.t.splitters)
}

func (e *encoder) preTokenize(text string, splitters []splitter) error {
	if len(splitters) > 0 {
		return splitters[0].split(text, func(piece string) error { return e.preTokenize(piece, splitters[1:]) })
	}
	if e.t.bpe.minTokens(text) > e.limit-len(e.ids) {
		return ErrTooLong
	}
	e.ids = e.t.bpe.appendWord(e.ids, text, &e.scratch)
	return e.checkLimit()
}

func (e *encoder) checkLimit() error {
	if len(e.ids) > e.limit {
		return ErrTooLong
	}
	return nil
}
