//go:build !race

package tokenizer

import (
	"encoding/json"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/hub"
	"github.com/serry-project/serry/internal/testing/long"
)

// family is the structure of a family's tokenizer, for a vocabulary that the test has.
type family struct{ name, modelType, stages, config string }

var sentencePieceFamilies = []family{
	{"Llama 2", "llama", prependStages, `{"tokenizer_class": "LlamaTokenizer", "legacy": false, "add_bos_token": true}`},
	{"Llama 2, legacy", "llama", prependStages, `{"tokenizer_class": "LlamaTokenizerFast", "legacy": true}`},
	{"Llama 2, no prefix", "llama", prependStages, `{"tokenizer_class": "LlamaTokenizer", "add_prefix_space": false}`},
	{"Mistral", "mistral", metaspaceStages("first", false), `{"tokenizer_class": "LlamaTokenizer", "add_prefix_space": true}`},
	{"Mixtral", "mixtral", prependStages, `{"tokenizer_class": "LlamaTokenizer", "legacy": true}`},
	{"Gemma", "gemma3_text", gemmaStages, `{"tokenizer_class": "GemmaTokenizer", "add_bos_token": true, "pad_token": "<unk>", "mask_token": "<unk>"}`},
	{"split words", "llama", metaspaceStages("always", true), `{"tokenizer_class": "PreTrainedTokenizerFast"}`},
	{"Phi-3", "phi3", prependStages, `{"tokenizer_class": "LlamaTokenizer", "added_tokens_decoder": {"6000":
		{"content": "sure they", "lstrip": false, "rstrip": true, "normalized": true, "single_word": false, "special": false}}}`},
}

// compareFamily compares a family's structure with the vocabulary of a tokenizer.json, which has the token bos.
func compareFamily(t *testing.T, f family, vocabulary, bos, eos string, texts []string) {
	t.Run(f.name, func(t *testing.T) {
		dir := t.TempDir()
		text, err := os.ReadFile(vocabulary)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, "tokenizer.json"), text, 0o666))
		patch(t, dir, "tokenizer.json", f.stages)
		patch(t, dir, "config.json", `{"model_type": "`+f.modelType+`"}`)
		patch(t, dir, configName, `{"bos_token": "`+bos+`", "eos_token": "`+eos+`", "chat_template":
			"{{ bos_token }}{% for m in messages %}[{{ m.role }}] {{ m.content }}{{ eos_token }}{% endfor %}"}`)
		patch(t, dir, configName, f.config)
		compare(t, dir, texts, conversations())
	})
}

// The files of these families need a login, or are not on every mirror. So their structures get other vocabularies.
func TestFamiliesAgainstTransformers(t *testing.T) {
	long.Only(t)
	texts := variedTexts(t)
	trained := filepath.Join(t.TempDir(), "tokenizer.json")
	files, err := filepath.Glob(filepath.Join(root, "*.md"))
	require.NoError(t, err)
	out, err := exec.Command(python(t), append([]string{"testdata/train.py", trained, "transformers_test.go"}, files...)...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	patch(t, filepath.Dir(trained), "tokenizer.json", "{"+addsBOS("<s>", 1)+"}")
	for _, f := range sentencePieceFamilies {
		compareFamily(t, f, trained, "<s>", "</s>", texts[:3120])
	}

	dir, err := hub.Resolve(t.Context(), granite, os.Stderr)
	require.NoError(t, err)
	splits := func(patterns ...string) string {
		var stages []string
		for _, pattern := range patterns {
			quoted, _ := json.Marshal(pattern)
			stages = append(stages, `{"type": "Split", "behavior": "Isolated", "invert": false, "pattern": {"Regex": `+string(quoted)+`}}`)
		}
		return `"pre_tokenizer": {"type": "Sequence", "pretokenizers": [` + strings.Join(stages, ",") +
			`, {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false}]}`
	}
	const spaces = `|\s*[\r\n]+|\s+(?!\S)|\s+`
	for _, f := range []family{
		{"Llama 3", "llama", `{"model": {"ignore_merges": true}, ` + addsBOS("<fim_prefix>", 1) + "," +
			splits(`(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*`+spaces) + "}",
			`{"tokenizer_class": "PreTrainedTokenizerFast"}`},
		{"DeepSeek-V3", "deepseek_v3", `{"normalizer": {"type": "Sequence", "normalizers": []},` +
			splits(`\p{N}{1,3}`, "[一-龥\u3040-ゟ゠-ヿ]+", `[!-/:-@\[-\x60{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*`+spaces) + "}",
			`{"tokenizer_class": "LlamaTokenizerFast", "add_bos_token": true, "legacy": true, "unk_token": null}`},
	} {
		compareFamily(t, f, filepath.Join(dir, "tokenizer.json"), "<fim_prefix>", "<|end_of_text|>", texts[:3120])
	}
}

// randomWhitespace returns a template of tags with random signs between random texts.
func randomWhitespace(rng *rand.Rand) string {
	pick := func(from ...string) string { return from[rng.IntN(len(from))] }
	text := func() string { return pick("", "", " ", "\n", "\t", "a") + pick("", "", "  ", "\n", "\n ", "b") }
	sign := func() string { return pick("", "", "-", "+") }
	var b strings.Builder
	for range 3000 {
		b.WriteString(text())
		switch rng.IntN(3) {
		case 0:
			b.WriteString("{{" + pick("", "-") + " x " + pick("", "-") + "}}")
		case 1:
			b.WriteString("{#" + sign() + " c " + sign() + "#}")
		case 2:
			b.WriteString("{%" + sign() + " if x " + sign() + "%}" + text() + "{%" + sign() + " endif " + sign() + "%}")
		}
	}
	return b.String()
}

// The templates of real models come from the test data of the Jinja library.
func TestTemplatesAgainstTransformers(t *testing.T) {
	long.Only(t)
	module, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/ardanlabs/jinja").Output()
	require.NoError(t, err)
	files, err := filepath.Glob(filepath.Join(strings.TrimSpace(string(module)), "testdata/templates/*.jinja"))
	require.NoError(t, err)
	require.NotEmpty(t, files)
	templates := map[string]string{
		"whitespace": `{% set x = "X" %}` + strings.Join(slices.Sorted(maps.Keys(whitespaceCases)), "\n") + randomWhitespace(rand.New(rand.NewPCG(1, 2))),
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		templates[filepath.Base(file)] = string(text)
	}
	chats := conversations()[:2]
	for _, s := range samples[2:17] {
		chats = append(chats, []Message{{"system", s}, {"user", s}, {"assistant", s}, {"user", s}})
	}
	for name, template := range templates {
		t.Run(name, func(t *testing.T) {
			dir := fixture(t)
			patch(t, dir, configName, `{"bos_token": "<|start_of_role|>"}`)
			require.NoError(t, os.WriteFile(filepath.Join(dir, "chat_template.jinja"), []byte(template), 0o666))
			compare(t, dir, []string{}, chats)
		})
	}
}
