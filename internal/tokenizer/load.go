package tokenizer

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/dlclark/regexp2/v2"
)

// maxVocab bounds token ids, so that a damaged file cannot ask for gigabytes.
const maxVocab = 1 << 22

// Load reads the tokenizer of a Hugging Face model folder: tokenizer.json and, where present, tokenizer_config.json,
// chat_template.jinja, generation_config.json and config.json. Errors name the file.
func Load(dir string) (*Tokenizer, error) {
	path := filepath.Join(dir, "tokenizer.json")
	var file tokenizerFile
	if err := readJSON(path, &file); errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s is missing: the model folder needs the tokenizer in this format", path)
	} else if err != nil {
		return nil, err
	}
	config, err := readConfig(dir)
	if err != nil {
		return nil, err
	}
	file.AddedTokens = config.withAddedTokens(file.AddedTokens)
	t, err := file.build()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if t.eos, err = readEOS(dir, config, &file); err != nil {
		return nil, err
	}
	if t.chat, err = readChatTemplate(dir, config); err != nil {
		return nil, err
	}
	return t, nil
}

// readText reads a file without the byte order mark that editors on Windows add.
func readText(path string) ([]byte, error) {
	text, err := os.ReadFile(path)
	return bytes.TrimPrefix(text, []byte("\ufeff")), err
}

func readJSON(path string, v any) error {
	text, err := readText(path)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, v); err != nil {
		return fmt.Errorf("%s is truncated or damaged; download it again: %w", path, err)
	}
	return nil
}

// readOptionalJSON leaves v as it is if there is no such file.
func readOptionalJSON(path string, v any) error {
	if err := readJSON(path, v); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

func unsupported(format string, args ...any) error {
	return fmt.Errorf("%s is not supported: only byte-level BPE tokenizers like Granite's are", fmt.Sprintf(format, args...))
}

// tokenizerFile is tokenizer.json. Its truncation and padding are ignored, as transformers ignores them by default.
type tokenizerFile struct {
	AddedTokens   []addedToken `json:"added_tokens"`
	Normalizer    *stage       `json:"normalizer"`
	PreTokenizer  *stage       `json:"pre_tokenizer"`
	PostProcessor *stage       `json:"post_processor"`
	Decoder       *stage       `json:"decoder"`
	Model         struct {
		Type         string          `json:"type"`
		Vocab        json.RawMessage `json:"vocab"` // its form depends on Type
		Merges       []mergeRule     `json:"merges"`
		Dropout      float64         `json:"dropout"`
		Unknown      string          `json:"unk_token"`
		Prefix       string          `json:"continuing_subword_prefix"`
		Suffix       string          `json:"end_of_word_suffix"`
		ByteFallback bool            `json:"byte_fallback"`
		IgnoreMerges bool            `json:"ignore_merges"`
	} `json:"model"`

	vocab map[string]int32 // Model.Vocab, decoded by build
}

// stage is a normalizer, pre-tokenizer, post-processor or decoder.
type stage struct {
	Type             string                         `json:"type"`
	Normalizers      []*stage                       `json:"normalizers"`
	PreTokenizers    []*stage                       `json:"pretokenizers"`
	Processors       []*stage                       `json:"processors"`
	Decoders         []*stage                       `json:"decoders"`
	AddPrefixSpace   bool                           `json:"add_prefix_space"`
	UseRegex         *bool                          `json:"use_regex"`
	IndividualDigits bool                           `json:"individual_digits"`
	Pattern          struct{ Regex, String string } `json:"pattern"`
	Behavior         string                         `json:"behavior"`
	Single           []map[string]any               `json:"single"`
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

// mergeRule is a pair of tokens, written as ["a", "b"] or, in older files, as "a b".
type mergeRule [2]string

func (m *mergeRule) UnmarshalJSON(data []byte) error {
	if data[0] != '"' {
		return json.Unmarshal(data, (*[2]string)(m))
	}
	var pair string
	err := json.Unmarshal(data, &pair)
	m[0], m[1], _ = strings.Cut(pair, " ")
	return err
}

func (f *tokenizerFile) build() (*Tokenizer, error) {
	t := new(Tokenizer)
	for _, build := range []func(*Tokenizer) error{f.checkModel, f.buildStages, f.buildVocab, f.buildMerges, f.buildAddedTokens} {
		if err := build(t); err != nil {
			return nil, err
		}
	}
	return t, nil
}

func (f *tokenizerFile) checkModel(*Tokenizer) error {
	switch m := &f.Model; {
	case m.Type != "BPE" && (m.Type != "" || m.Merges == nil): // older files have no type
		return unsupported("model type %q", m.Type)
	case m.Dropout != 0:
		return unsupported("BPE dropout")
	case m.ByteFallback:
		return unsupported("byte_fallback")
	case m.Prefix != "" || m.Suffix != "":
		return unsupported("a subword prefix or suffix")
	}
	return nil
}

func (f *tokenizerFile) buildStages(t *Tokenizer) error {
	for _, s := range f.Normalizer.flatten() {
		if s.Type != "NFC" {
			return unsupported("normalizer %q", s.Type)
		}
		t.nfc = true
	}
	pre := f.PreTokenizer.flatten()
	for i, s := range pre {
		pattern, err := s.splitPattern()
		if err != nil {
			return err
		}
		if s.Type == "ByteLevel" && i != len(pre)-1 {
			return unsupported("a pre-tokenizer after ByteLevel")
		}
		if pattern != "" {
			sp, err := newSplitter(pattern)
			if err != nil {
				return err
			}
			t.splitters = append(t.splitters, sp)
		}
	}
	if len(pre) == 0 || pre[len(pre)-1].Type != "ByteLevel" {
		return unsupported("a pre-tokenizer without ByteLevel")
	}
	for _, s := range f.PostProcessor.flatten() {
		addsNothing := s.Type == "ByteLevel" || s.Type == "TemplateProcessing" && len(s.Single) == 1 && s.Single[0]["Sequence"] != nil
		if !addsNothing {
			return unsupported("post-processor %q, which adds tokens,", s.Type)
		}
	}
	if d := f.Decoder.flatten(); len(d) != 1 || d[0].Type != "ByteLevel" {
		return unsupported("a decoder other than ByteLevel")
	}
	return nil
}

// splitPattern returns the expression by which a pre-tokenizer splits, or "" if it does not split.
func (s *stage) splitPattern() (string, error) {
	switch {
	case s.Type == "ByteLevel" && s.AddPrefixSpace:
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

func (t *Tokenizer) setText(id int32, text []byte) error {
	if id < 0 || id >= maxVocab {
		return fmt.Errorf("token id %d is outside the range 0 to %d", id, maxVocab-1)
	}
	for int(id) >= len(t.text) {
		t.text = append(t.text, nil)
	}
	t.text[id] = text
	return nil
}

func (f *tokenizerFile) buildVocab(t *Tokenizer) error {
	if err := json.Unmarshal(f.Model.Vocab, &f.vocab); err != nil || len(f.vocab) == 0 {
		return errors.New("model.vocab must map tokens to ids")
	}
	b := new(bpe)
	for i := range b.byteID {
		b.byteID[i] = noToken
	}
	if f.Model.IgnoreMerges {
		b.whole = make(map[string]int32, len(f.vocab))
	}
	for name, id := range f.vocab {
		text, inAlphabet := decodeAlphabet(name)
		if err := t.setText(id, text); err != nil {
			return err
		}
		if !inAlphabet {
			continue
		}
		if len(text) == 1 {
			b.byteID[text[0]] = id
		}
		if b.whole != nil {
			b.whole[string(text)] = id
		}
		for _, c := range text {
			b.longest[c] = max(b.longest[c], len(text))
		}
	}
	for c, id := range b.byteID {
		if id == noToken && f.Model.Unknown != "" {
			return unsupported("unk_token in place of byte %#02x", c)
		}
	}
	t.bpe = b
	return nil
}

func (f *tokenizerFile) buildMerges(t *Tokenizer) error {
	t.bpe.merges = make(map[[2]int32]merge, len(f.Model.Merges))
	for rank, m := range f.Model.Merges {
		left, ok1 := f.vocab[m[0]]
		right, ok2 := f.vocab[m[1]]
		id, ok3 := f.vocab[m[0]+m[1]]
		if !ok1 || !ok2 || !ok3 {
			return fmt.Errorf("merge %d (%q, %q) uses a token that is not in the vocabulary", rank, m[0], m[1])
		}
		t.bpe.merges[[2]int32{left, right}] = merge{int32(rank), id}
	}
	return nil
}

func (f *tokenizerFile) buildAddedTokens(t *Tokenizer) error {
	for _, a := range f.AddedTokens {
		switch {
		case a.Content == "":
			return fmt.Errorf("added token %d is empty", a.ID)
		case a.SingleWord:
			return unsupported("single_word on added token %q", a.Content)
		case a.Normalized:
			t.normalized.add(a)
		default:
			t.raw.add(a)
		}
		var text []byte
		if !a.Special {
			text, _ = decodeAlphabet(a.Content)
		}
		if err := t.setText(a.ID, text); err != nil {
			return err
		}
	}
	return nil
}

// id returns the id of a token by its name in the files.
func (f *tokenizerFile) id(name string) (int32, bool) {
	for _, a := range f.AddedTokens {
		if a.Content == name {
			return a.ID, true
		}
	}
	id, ok := f.vocab[name]
	return id, ok
}
