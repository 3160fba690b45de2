// Package tokenizertest writes a tiny tokenizer in Granite's format for tests.
package tokenizertest

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// The ids of the special tokens. The id of a byte is its value, and merged tokens follow from 256 on.
const (
	EOS         = 269 // <|end_of_text|>
	StartOfRole = 270 // <|start_of_role|>
	EndOfRole   = 271 // <|end_of_role|>
	Vocab       = 272
)

var merges = [EOS - 256][2]string{
	{"Ġ", "Ġ"}, {"Ġ", "t"}, {"h", "e"}, {"Ġt", "he"}, {"l", "l"}, {"he", "ll"}, {"hell", "o"}, {"e", "r"}, {"u", "s"},
	{"us", "er"}, {"a", "a"}, {"aa", "aa"}, {"Ã", "©"},
}

const chatTemplate = `{%- for message in messages %}
    {{- '<|start_of_role|>' + message['role'] + '<|end_of_role|>' + message['content'] + eos_token + '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|start_of_role|>assistant<|end_of_role|>' }}
{%- endif %}`

// Write writes tokenizer.json and tokenizer_config.json into dir. A model for them needs a vocabulary of at least Vocab.
func Write(t testing.TB, dir string) {
	t.Helper()
	type object = map[string]any
	vocab := object{}
	next := rune(0x100)
	for b := range rune(256) {
		name := b
		if b <= ' ' || b >= 0x7f && b <= 0xa0 || b == 0xad {
			name = next
			next++
		}
		vocab[string(name)] = b
	}
	for i, m := range merges {
		vocab[m[0]+m[1]] = 256 + i
	}
	var added []object
	for i, name := range []string{"<|end_of_text|>", "<|start_of_role|>", "<|end_of_role|>"} {
		added = append(added, object{"id": EOS + i, "content": name, "special": true,
			"single_word": false, "lstrip": false, "rstrip": false, "normalized": false})
	}
	byteLevel := object{"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true}
	for name, content := range map[string]object{
		"tokenizer.json": {"version": "1.0", "added_tokens": added, "pre_tokenizer": byteLevel, "decoder": byteLevel,
			"model": object{"type": "BPE", "vocab": vocab, "merges": merges}},
		"tokenizer_config.json": {"eos_token": "<|end_of_text|>", "chat_template": chatTemplate},
	} {
		text, err := json.Marshal(content)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), text, 0o666))
	}
}
