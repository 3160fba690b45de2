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
	"unicode/utf8"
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
	if err := config.adjust(dir, &file); err != nil {
		return nil, err
	}
	file.AddedTokens = config.withAddedTokens(file.AddedTokens)
	t, err := file.build()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	t.configuredBOS = config.addedBOS(&file)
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
	return fmt.Errorf("%s is not supported: only byte-level BPE and SentencePiece's BPE with byte_fallback are", fmt.Sprintf(format, args...))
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
	for _, build := range []func(*Tokenizer) error{
		f.checkModel, f.buildNormalizers, f.buildPreTokenizers, f.checkDecoders, f.buildVocab, f.buildMerges, f.buildAddedTokens, f.buildPostProcessors,
	} {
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
	case m.Prefix != "" || m.Suffix != "":
		return unsupported("a subword prefix or suffix")
	}
	return nil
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
	t.bpe = b
	if f.Model.ByteFallback {
		return f.buildCharacterVocab(t)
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
	return nil
}

// buildCharacterVocab reads a vocabulary in SentencePiece's style: names are text, apart from the bytes <0x00> to <0xFF>.
func (f *tokenizerFile) buildCharacterVocab(t *Tokenizer) error {
	b := t.bpe
	b.charID = map[rune]int32{}
	for name, id := range f.vocab {
		if err := t.setText(id, []byte(strings.ReplaceAll(name, metaspace, " "))); err != nil {
			return err
		}
		if r, size := utf8.DecodeRuneInString(name); size > 0 && size == len(name) {
			b.charID[r] = id
		}
		if b.whole != nil {
			b.whole[name] = id
		}
		for i := range len(name) {
			b.longest[name[i]] = max(b.longest[name[i]], len(name))
		}
	}
	for c := range b.byteID {
		name := fmt.Sprintf("<0x%02X>", c)
		if id, ok := f.vocab[name]; ok {
			b.byteID[c], b.longest[c], t.text[id] = id, max(b.longest[c], 1), []byte{byte(c)}
		} else if _, ok := b.charID[rune(c)]; !ok || c >= utf8.RuneSelf { // an ASCII character that is a token itself needs no byte token
			return unsupported("byte_fallback without the token %s", name)
		}
	}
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
			a.Content = t.normalize(a.Content)
			t.normalized.add(a)
		default:
			t.raw.add(a)
		}
		var text []byte
		if !a.Special && f.Model.ByteFallback {
			text = []byte(strings.ReplaceAll(a.Content, metaspace, " "))
		} else if !a.Special {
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
