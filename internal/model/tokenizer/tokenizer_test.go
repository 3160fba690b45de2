package tokenizer

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
)

func fixture(t testing.TB) string {
	dir := t.TempDir()
	tokenizertest.Write(t, dir)
	return dir
}

// patch sets fields of a JSON file. Those of "model" are set one by one.
func patch(t testing.TB, dir, name, fields string) {
	path := filepath.Join(dir, name)
	file := map[string]any{}
	require.NoError(t, readOptionalJSON(path, &file))
	model := file["model"]
	require.NoError(t, json.Unmarshal([]byte(fields), &file))
	if model, ok := model.(map[string]any); ok {
		for k, v := range file["model"].(map[string]any) {
			model[k] = v
		}
		file["model"] = model
	}
	text, err := json.Marshal(file)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(path, text, 0o666))
}

func mustLoad(t testing.TB, dir string) *Tokenizer {
	tok, err := Load(dir)
	require.NoError(t, err)
	return tok
}

// pieces returns the tokens of a text, separated by bars. A special token is shown as #.
func pieces(t testing.TB, tok *Tokenizer, text string) string {
	ids, err := tok.Encode(text)
	require.NoError(t, err)
	var all []string
	for _, id := range ids {
		if b := tok.TokenBytes(id); b != nil {
			all = append(all, string(b))
		} else {
			all = append(all, "#")
		}
	}
	return strings.Join(all, "|")
}

func TestEncode(t *testing.T) {
	tok := mustLoad(t, fixture(t))
	for text, want := range map[string]string{
		"":                        "",
		"hello the user":          "hello| the| |user",
		"her":                     "he|r", // the merge of lower rank wins
		"aaaaaaa":                 "aaaa|aa|a",
		"x    the":                "x|  | | the", // the last space belongs to the word
		"x  ":                     "x|  ",
		"é語":                      "é|\xe8|\xaa|\x9e",
		"he<|end_of_text|>llo<|e": "he|#|ll|o|<|||e",
	} {
		require.Equal(t, want, pieces(t, tok, text), "%q", text)
	}
	require.Equal(t, tokenizertest.Vocab, tok.Vocab())
	require.Nil(t, tok.TokenBytes(-1))
	require.Nil(t, tok.TokenBytes(tokenizertest.Vocab))
	_, err := tok.Encode("\xff")
	require.ErrorContains(t, err, "UTF-8")
}

func TestPipelineOptions(t *testing.T) {
	for _, c := range []struct{ fields, text, want string }{
		{`{"normalizer": {"type": "NFC"}}`, "e\u0301", "é"},
		{`{"model": {"merges": ["h e"]}}`, "hell", "he|l|l"},
		{`{"model": {"merges": [], "ignore_merges": true}}`, "hello,hel", "hello|,|h|e|l"},
		{`{"pre_tokenizer": {"type": "Sequence", "pretokenizers": [{"type": "Split", "pattern": {"Regex": "l"}, "behavior": "Isolated"},
			{"type": "ByteLevel", "use_regex": false}]}}`, "hello", "he|l|l|o"},
		{`{"added_tokens": [{"id": 269, "content": "<|end_of_text|>", "special": true, "lstrip": true, "rstrip": true},
			{"id": 270, "content": "xy"}, {"id": 271, "content": "xyz"}]}`, "a \n<|end_of_text|>  xyzxy", "a|#|xyz|xy"},
	} {
		dir := fixture(t)
		patch(t, dir, "tokenizer.json", c.fields)
		require.Equal(t, c.want, pieces(t, mustLoad(t, dir), c.text), c.fields)
	}
}

func TestLoadRefuses(t *testing.T) {
	for _, c := range []struct{ file, fields, want string }{
		{"tokenizer.json", `{"model": {"type": "Unigram", "vocab": [["a", 0]]}}`, `model type "Unigram" is not supported`},
		{"tokenizer.json", `{"model": {"byte_fallback": true}}`, "byte_fallback together with ByteLevel is not supported"},
		{"tokenizer.json", `{"model": {"dropout": 0.1}}`, "dropout is not supported"},
		{"tokenizer.json", `{"model": {"end_of_word_suffix": "</w>"}}`, "suffix is not supported"},
		{"tokenizer.json", `{"model": {"merges": [["q", "z"]]}}`, "not in the vocabulary"},
		{"tokenizer.json", `{"model": {"vocab": {"a": 2000000000}}}`, "outside the range"},
		{"tokenizer.json", `{"normalizer": {"type": "Lowercase"}}`, `normalizer "Lowercase" is not supported`},
		{"tokenizer.json", `{"pre_tokenizer": {"type": "Metaspace"}}`, `pre-tokenizer "Metaspace" is not supported`},
		{"tokenizer.json", `{"pre_tokenizer": null}`, "without ByteLevel is not supported"},
		{"tokenizer.json", `{"post_processor": {"type": "TemplateProcessing", "single": [{"SpecialToken": {}}, {"Sequence": {}}]}}`, "not in the vocabulary"},
		{"tokenizer.json", `{"post_processor": {"type": "BertProcessing"}}`, `post-processor "BertProcessing" is not supported`},
		{"tokenizer.json", `{"pre_tokenizer": null, "decoder": null, "model": {"byte_fallback": true}}`, "without the token <0x00>"},
		{"tokenizer.json", `{"decoder": {"type": "WordPiece"}}`, "decoder other than ByteLevel"},
		{"tokenizer.json", `{"added_tokens": [{"id": 1, "content": "a", "single_word": true}]}`, "single_word"},
		{configName, `{"add_prefix_space": true}`, "add_prefix_space is not supported"},
		{configName, `{"eos_token": "</s>"}`, `eos_token "</s>" is not in tokenizer.json`},
		{configName, `{"chat_template": "{% if %}"}`, "cannot compile the chat template"},
	} {
		dir := fixture(t)
		patch(t, dir, c.file, c.fields)
		_, err := Load(dir)
		require.ErrorContains(t, err, c.want)
		require.ErrorContains(t, err, filepath.Join(dir, c.file))
	}
	dir := fixture(t)
	require.NoError(t, os.Truncate(filepath.Join(dir, "tokenizer.json"), 100))
	_, err := Load(dir)
	require.ErrorContains(t, err, "tokenizer.json is truncated")
	_, err = Load(t.TempDir())
	require.ErrorContains(t, err, "tokenizer.json is missing")
}

func TestEOS(t *testing.T) {
	dir := fixture(t)
	require.Equal(t, []int32{tokenizertest.EOS}, mustLoad(t, dir).EOS())
	patch(t, dir, "config.json", `{"eos_token_id": 7}`)
	require.Equal(t, []int32{7, tokenizertest.EOS}, mustLoad(t, dir).EOS())
	patch(t, dir, "generation_config.json", `{"eos_token_id": [269, 9]}`)
	require.Equal(t, []int32{9, tokenizertest.EOS}, mustLoad(t, dir).EOS())
}

func TestChat(t *testing.T) {
	dir := fixture(t)
	hi := []Message{{"user", "{{ hi }}"}}
	text, err := mustLoad(t, dir).Chat(hi)
	require.NoError(t, err)
	require.Equal(t, "<|start_of_role|>user<|end_of_role|>{{ hi }}<|end_of_text|>\n<|start_of_role|>assistant<|end_of_role|>", text)

	patch(t, dir, configName, `{"chat_template": [{"name": "default", "template": "{{ raise_exception('roles must alternate') }}"}]}`)
	_, err = mustLoad(t, dir).Chat(hi)
	require.ErrorContains(t, err, "roles must alternate")

	patch(t, dir, configName, `{"chat_template": null}`)
	_, err = mustLoad(t, dir).Chat(hi)
	require.ErrorContains(t, err, "no chat template")

	saved := "\ufeff{{ strftime_now('%B %d, %Y') }}\r\n{{ eos_token }}\r\n" // by an editor on Windows
	require.NoError(t, os.WriteFile(filepath.Join(dir, "chat_template.jinja"), []byte(saved), 0o666))
	text, err = mustLoad(t, dir).Chat(hi)
	require.NoError(t, err)
	require.Regexp(t, `^[A-Z][a-z]+ \d\d, \d{4}\n<\|end_of_text\|>$`, text)
}

func TestBytes(t *testing.T) {
	tok := Bytes()
	require.Equal(t, "a|\xc3|\xa9|#", pieces(t, tok, "aé\x00"))
	require.Equal(t, []int32{0}, tok.EOS())
	text, err := tok.Chat([]Message{{"system", "a"}, {"user", "b"}})
	require.NoError(t, err)
	require.Equal(t, "a\nb", text)
}

func TestEncodeAtMost(t *testing.T) {
	for _, tok := range []*Tokenizer{mustLoad(t, fixture(t)), Bytes()} {
		for _, text := range []string{"hello the user", strings.Repeat("a", 400), "x<|end_of_text|>"} {
			want, err := tok.Encode(text)
			require.NoError(t, err)
			got, err := tok.EncodeAtMost(text, len(want))
			require.NoError(t, err)
			require.Equal(t, want, got)
			_, err = tok.EncodeAtMost(text, len(want)-1)
			require.ErrorIs(t, err, ErrTooLong)
		}
	}
}

// longTexts are single words and runs, on which a naive BPE or a backtracking expression takes quadratic time.
func longTexts(n int) map[string]string {
	return map[string]string{
		"word": strings.Repeat("a", n), "spaces": strings.Repeat(" ", n) + "x", "prose": strings.Repeat(" the", n/4),
		"brackets": strings.Repeat("<|", n/2), "special": strings.Repeat("x<|end_of_text|>", n/16),
	}
}

func TestLongRuns(t *testing.T) {
	const n = 1 << 17 // beyond the backtracking stack of the expression library
	tok := mustLoad(t, fixture(t))
	want := map[string]int{"word": n / 4, "spaces": n/2 + 2, "prose": n / 4, "brackets": n, "special": n / 8}
	for name, text := range longTexts(n) {
		ids, err := tok.Encode(text)
		require.NoError(t, err, name)
		require.Equal(t, want[name], len(ids), name)
	}
}

func BenchmarkEncode(b *testing.B) {
	tok := mustLoad(b, fixture(b))
	for size, n := range map[string]int{"64KiB": 64 << 10, "4MiB": 4 << 20} {
		for name, text := range longTexts(n) {
			b.Run(name+"/"+size, func(b *testing.B) {
				b.SetBytes(int64(len(text)))
				for b.Loop() {
					_, err := tok.Encode(text)
					require.NoError(b, err)
				}
			})
		}
	}
}

// naiveMerge applies the merge of lowest rank until none is left.
func naiveMerge(b *bpe, word string) (ids []int32) {
	for i := range len(word) {
		ids = append(ids, b.byteID[word[i]])
	}
	for {
		at, best := -1, merge{}
		for i := 1; i < len(ids); i++ {
			if m, ok := b.merges[[2]int32{ids[i-1], ids[i]}]; ok && (at < 0 || m.rank < best.rank) {
				at, best = i-1, m
			}
		}
		if at < 0 {
			return ids
		}
		ids = slices.Replace(ids, at, at+2, best.id)
	}
}

func FuzzEncode(f *testing.F) {
	tok := mustLoad(f, fixture(f))
	f.Add("hello   the users aaaaaaaaaaa é\n")
	f.Fuzz(func(t *testing.T, text string) {
		require.Equal(t, naiveMerge(tok.bpe, text), tok.bpe.appendWord(nil, text, new(mergeScratch)))
		ids, err := tok.Encode(text)
		require.Equal(t, utf8.ValidString(text), err == nil)
		if err == nil && !strings.Contains(text, "<|") {
			var back []byte
			for _, id := range ids {
				back = append(back, tok.TokenBytes(id)...)
			}
			require.Equal(t, text, string(back))
		}
	})
}

func FuzzTokenizerFile(f *testing.F) {
	f.Add(`{"added_tokens": [{"id": 3, "content": "b", "lstrip": true}], "pre_tokenizer": {"type": "ByteLevel"}, "decoder": {"type": "ByteLevel"},
		"model": {"type": "BPE", "vocab": {"a": 0, "Ġ": 1, "aa": 2}, "merges": ["a a"]}}`)
	for _, stages := range []string{prependStages, metaspaceStages("first", true), gemmaStages} {
		dir := sentencePiece(f, stages)
		text, err := os.ReadFile(filepath.Join(dir, "tokenizer.json"))
		require.NoError(f, err)
		f.Add(string(text))
	}
	f.Fuzz(func(t *testing.T, text string) {
		var file tokenizerFile
		if json.Unmarshal([]byte(text), &file) != nil {
			return
		}
		tok, err := file.build()
		if err != nil {
			return
		}
		ids, _ := tok.EncodePrompt("aaa b c語", 100, false)
		for _, id := range ids {
			require.True(t, id >= 0 && int(id) < tok.Vocab())
		}
	})
}
