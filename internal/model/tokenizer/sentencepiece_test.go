package tokenizer

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

// The stages of tokenizer.json in Llama 2 and in Gemma.
const (
	prependStages = `{"pre_tokenizer": null, "normalizer": {"type": "Sequence", "normalizers": [{"type": "Prepend", "prepend": "▁"},
		{"type": "Replace", "pattern": {"String": " "}, "content": "▁"}]}}`
	gemmaStages = `{"normalizer": {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
		"pre_tokenizer": {"type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": false}}`
)

// metaspaceStages("first", false) are Mistral's.
func metaspaceStages(scheme string, split bool) string {
	return fmt.Sprintf(`{"normalizer": null, "pre_tokenizer": {"type": "Metaspace", "replacement": "▁", "prepend_scheme": %q, "split": %v}}`, scheme, split)
}

// addsBOS is the field post_processor of a model that starts a prompt with a token.
func addsBOS(token string, id int) string {
	return fmt.Sprintf(`"post_processor": {"type": "TemplateProcessing", "pair": [{"Sequence": {"id": "A", "type_id": 0}}, {"Sequence": {"id": "B", "type_id": 1}}],
		"single": [{"SpecialToken": {"id": %[1]q, "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}],
		"special_tokens": {%[1]q: {"id": %[1]q, "ids": [%d], "tokens": [%[1]q]}}}`, token, id)
}

// sentencePiece writes a tiny tokenizer with byte fallback. <s> is token 256.
func sentencePiece(t testing.TB, stages string) string {
	dir, vocab := t.TempDir(), map[string]int{}
	for b := range 256 {
		vocab[fmt.Sprintf("<0x%02X>", b)] = b
	}
	for i, name := range strings.Fields("<s> ▁ h i é \ufffd hi ▁hi ▁▁") {
		vocab[name] = 256 + i
	}
	text, err := json.Marshal(map[string]any{
		"added_tokens": []addedToken{{ID: 256, Content: "<s>", Special: true}},
		"model":        map[string]any{"type": "BPE", "byte_fallback": true, "vocab": vocab, "merges": []string{"h i", "▁ ▁", "▁ hi"}},
	})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "tokenizer.json"), text, 0o666))
	patch(t, dir, "tokenizer.json", "{"+addsBOS("<s>", 256)+"}")
	patch(t, dir, "tokenizer.json", stages)
	return dir
}

func TestSentencePiece(t *testing.T) {
	const text, rest = "hi<s>hi  hi<s> é語", "|#| |é|\xe8|\xaa|\x9e"
	for _, c := range []struct{ stages, config, want string }{
		{metaspaceStages("first", false), `{}`, " hi|#|hi|  |hi" + rest},
		{metaspaceStages("always", true), `{}`, " hi|#| hi| | hi" + rest},
		{gemmaStages, `{}`, "hi|#|hi|  |hi" + rest},
		{prependStages, `{}`, " hi|#| hi|  |hi|#|  |é|\xe8|\xaa|\x9e"},
		{prependStages, `{"tokenizer_class": "LlamaTokenizer"}`, " hi|#|hi|  |hi" + rest},
		{prependStages, `{"tokenizer_class": "LlamaTokenizerFast", "legacy": true}`, " hi|#| hi|  |hi" + rest},
		{prependStages, `{"tokenizer_class": "LlamaTokenizer", "add_prefix_space": false}`, "hi|#|hi|  |hi" + rest},
	} {
		dir := sentencePiece(t, c.stages)
		patch(t, dir, configName, c.config)
		require.Equal(t, c.want, pieces(t, mustLoad(t, dir), text), c)
	}
}

func TestOnlyAPromptGetsBOS(t *testing.T) {
	dir := sentencePiece(t, gemmaStages)
	patch(t, dir, configName, `{"tokenizer_class": "LlamaTokenizerFast", "add_prefix_space": false, "bos_token": "<s>",
		"chat_template": "{{ bos_token }}{{ messages[0].content }}"}`)
	prompt := func(asSGLang bool) []int32 {
		ids, err := mustLoad(t, dir).EncodePrompt("hi", 2, asSGLang)
		require.NoError(t, err)
		return ids
	}
	require.Equal(t, []int32{256, 262}, prompt(false))
	require.Equal(t, []int32{256, 262}, prompt(true))
	tok := mustLoad(t, dir)
	chat, err := tok.Chat([]Message{{"user", "hi"}})
	require.NoError(t, err)
	require.Equal(t, "#|hi", pieces(t, tok, chat))
	for text, limit := range map[string]int{"hi": 1, "": 0} {
		_, err = tok.EncodePrompt(text, limit, false)
		require.ErrorIs(t, err, ErrTooLong)
	}

	patch(t, dir, "tokenizer.json", `{"post_processor": null}`) // like DeepSeek-V3
	require.Equal(t, []int32{262}, prompt(false))
	require.Equal(t, []int32{256, 262}, prompt(true))
	patch(t, dir, configName, `{"add_bos_token": false}`)
	require.Equal(t, []int32{262}, prompt(true))
}

func FuzzByteFallback(f *testing.F) {
	tok := mustLoad(f, sentencePiece(f, gemmaStages))
	f.Add("hi   hié語\ufffd\n<0x41>")
	f.Fuzz(func(t *testing.T, text string) {
		ids, err := tok.Encode(text)
		require.Equal(t, utf8.ValidString(text), err == nil)
		if err != nil || strings.Contains(text, "<s>") {
			return
		}
		var back []byte
		for _, id := range ids {
			back = append(back, tok.TokenBytes(id)...)
		}
		require.Equal(t, strings.ReplaceAll(text, metaspace, " "), string(back))
		_, err = tok.EncodeAtMost(text, len(ids))
		require.NoError(t, err)
	})
}
