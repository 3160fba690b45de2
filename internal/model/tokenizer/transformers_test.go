//go:build !race

package tokenizer

import (
	"bytes"
	"encoding/json"
	"errors"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/hub"
	"github.com/serry-project/serry/internal/testing/long"
)

const (
	granite = "ibm-granite/granite-3.1-1b-a400m-instruct"
	root    = "../../.."
)

var samples = []string{
	"", " ", "\n", "Hello, world!", " leading and trailing  ", "I'm sure they've said it's John's; WE'LL SEE, he'd'nt",
	"def f(x):\n\tif x <= 0:\n\t\treturn None\r\n    \r\n\n\n    return {'a': x ** 2}  # done\n",
	"👩‍👩‍👧‍👦 🇯🇵 👍🏽 ❤️ ☃ 🫠🫨", "你好，世界。日本語のテキスト、カタカナ。한국어 문장입니다。𠮷野家",
	"Привет, мир! مرحبا بالعالم שָׁלוֹם नमस्ते दुनिया สวัสดีชาวโลก", "café cafe\u0301 ﬁ Å Å ſ İ ǅ",
	"a\u00a0b\u2003\u2003c\u3000d\u2028e\u0085f\u200bg\ufeffh\u180ei\v\f\x1c\x1d\x1e\x1f \x00\x7f\ufffd",
	"1 22 333 4444 1234567890123 3.14159 1,000,000 -7e-10 0xDEADBEEF ٣٤٥ ½ ² Ⅷ ① 2024-04-01T12:00",
	"<|start_of_role|>user<|end_of_role|> hi <|end_of_text|>\n<|end_of_text|><|end_of_text|> <fim_prefix> a <|tool_call|",
	"<s>[INST] a [/INST]b</s> <s> c<s>▁d ▁ <0x41>", "</s>x",
	"https://example.com/a?b=c&d=%20#e <b>x</b> {{ jinja }} {% raw %} \\n \"q\"",
	strings.Repeat(" ", 20001) + "x", strings.Repeat("a", 20001), strings.Repeat("\n", 5001), strings.Repeat("-=", 5001), strings.Repeat("語", 5001),
}

// variedTexts returns the samples, source files, random splices of the samples, and every character between neighbours
// of each class.
func variedTexts(t *testing.T) []string {
	texts := append([]string{}, samples...)
	for _, pattern := range []string{"*.md", "pg/*.go", "bindings/c/*.h", "bindings/python/src/serry/*.py"} {
		files, err := filepath.Glob(filepath.Join(root, pattern))
		require.NoError(t, err)
		require.NotEmpty(t, files, pattern)
		for _, file := range files[:min(5, len(files))] {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			texts = append(texts, string(text))
		}
	}
	rng := rand.New(rand.NewPCG(1, 2))
	pool := []rune(strings.Join(samples[:17], " "))
	for range 3000 {
		var text []rune
		for range 1 + rng.IntN(12) {
			i := rng.IntN(len(pool))
			text = append(text, pool[i:min(len(pool), i+1+rng.IntN(20))]...)
		}
		texts = append(texts, string(text))
	}
	for range 20 { // long runs of combining marks
		var text []rune
		for range 200 {
			text = append(text, pool[rng.IntN(len(pool))])
			for range rng.IntN(3) * rng.IntN(30) {
				text = append(text, 0x300+rng.Int32N(0x70))
			}
		}
		texts = append(texts, string(text))
	}
	var block strings.Builder
	for r := range rune(0x34000) {
		if c := string(r); unicode.In(r, unicode.L, unicode.M, unicode.N, unicode.P, unicode.S, unicode.Z, unicode.Cc, unicode.Cf) {
			block.WriteString("e" + c + "'s 1" + c + "1  " + c + "." + c + "\u0334")
		}
		if r%256 == 255 {
			texts = append(texts, block.String())
			block.Reset()
		}
	}
	return texts
}

func conversations() [][]Message {
	chats := [][]Message{
		{{"user", "What is the capital of France?"}},
		{{"system", "Be brief."}, {"user", "Hi"}},
		{{"system", ""}, {"user", ""}},
		{{"system", "Only a system message"}},
		{{"user", "Hi"}, {"assistant", "Hello!\n"}, {"system", "late"}, {"user", " and? "}, {"assistant", "Well"}},
	}
	for _, s := range samples {
		chats = append(chats, []Message{{"user", s}}, []Message{{"system", s}, {"user", s}, {"assistant", s}, {"user", s}})
	}
	return chats
}

func python(t *testing.T) string {
	path := filepath.Join(root, "build/venv/bin/python")
	if exec.Command(path, "-c", "import tokenizers").Run() == nil {
		return path
	}
	out, err := exec.Command(filepath.Join(root, "scripts/python.sh")).CombinedOutput()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == 3 {
		t.Skipf("this machine cannot have transformers: %s", out)
	}
	require.NoError(t, err, "%s", out)
	return path
}

// compare checks the tokenizer in dir against transformers.
func compare(t *testing.T, dir string, texts []string, chats [][]Message) {
	tok, err := Load(dir)
	require.NoError(t, err)
	render := func() (all []string) {
		for _, chat := range chats {
			text, err := tok.Chat(chat)
			require.NoError(t, err)
			all = append(all, text)
		}
		return all
	}
	before := render()

	request, err := json.Marshal(map[string]any{"texts": texts, "chats": chats})
	require.NoError(t, err)
	cmd := exec.CommandContext(t.Context(), python(t), "testdata/reference.py", dir)
	var stderr bytes.Buffer
	cmd.Stdin, cmd.Stderr = bytes.NewReader(request), &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s", &stderr)
	var want struct {
		IDs           [][]int32
		ChatIDs       [][]int32 `json:"chat_ids"`
		Chats, Tokens []string
		EOS           int32
	}
	require.NoError(t, json.Unmarshal(out, &want))

	total := 0
	for i, text := range texts {
		ids, err := tok.EncodePrompt(text, math.MaxInt, false)
		require.NoError(t, err)
		require.Equal(t, want.IDs[i], append([]int32{}, ids...), "%.200q", text)
		total += len(ids)
	}
	for i, text := range render() {
		if text != want.Chats[i] { // the template has the date, which may have changed since transformers read it
			text = before[i]
		}
		require.Equal(t, want.Chats[i], text)
		ids, err := tok.Encode(text)
		require.NoError(t, err)
		require.Equal(t, want.ChatIDs[i], ids)
	}
	require.Len(t, want.Tokens, tok.Vocab())
	for id, text := range want.Tokens {
		if got := tok.TokenBytes(int32(id)); utf8.Valid(got) {
			require.Equal(t, text, string(got), "token %d", id)
		} else {
			require.Contains(t, text, "\ufffd", "token %d", id)
		}
	}
	require.Equal(t, []int32{want.EOS}, tok.EOS())
	t.Logf("equal: %d tokens of %d texts, and %d conversations", total, len(texts), len(chats))
}

func TestAgainstTransformers(t *testing.T) {
	long.Only(t)
	dir, err := hub.Resolve(t.Context(), granite, os.Stderr)
	require.NoError(t, err)
	texts := variedTexts(t)
	t.Run("Granite", func(t *testing.T) { compare(t, dir, texts, conversations()) })

	// Granite's vocabulary with each feature that Granite does not use itself.
	t.Run("other features", func(t *testing.T) {
		other := t.TempDir()
		text, err := os.ReadFile(filepath.Join(dir, "tokenizer.json"))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(other, "tokenizer.json"), text, 0o666))
		patch(t, other, "tokenizer.json", `{"normalizer": {"type": "NFC"}, "pre_tokenizer": {"type": "Sequence", "pretokenizers": [
			{"type": "Split", "pattern": {"String": "?b="}, "behavior": "Isolated", "invert": false},
			{"type": "Split", "behavior": "Isolated", "invert": true, "pattern": {"Regex":
				"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\\r\\n\\p{L}\\p{N}]?\\p{L}+|\\p{N}{1,3}| ?[^\\s\\p{L}\\p{N}]+[\\r\\n]*|\\s*[\\r\\n]+|\\s+(?!\\S)|\\s+"}},
			{"type": "Digits", "individual_digits": true},
			{"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false}]},
			"model": {"ignore_merges": true}}`)
		require.NoError(t, os.WriteFile(filepath.Join(other, configName), []byte(`{
			"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|end_of_text|>", "added_tokens_decoder": {
			"49155": {"content": "sure they", "lstrip": true, "rstrip": true, "normalized": false, "single_word": false, "special": false},
			"49156": {"content": "world!", "lstrip": false, "rstrip": false, "normalized": true, "single_word": false, "special": false}}}`), 0o666))
		require.NoError(t, os.WriteFile(filepath.Join(other, "chat_template.jinja"), []byte(
			"{% for m in messages %}\r\n  {% if m.role != 'system' %}\r\n{{ m.role | upper }}: {{ m.content }}{{ eos_token }}\r\n  {% endif %}\r\n{% endfor %}\r\nASSISTANT:\r\n"), 0o666))
		compare(t, other, texts, conversations())
	})
}
