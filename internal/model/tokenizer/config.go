package tokenizer

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
)

const configName = "tokenizer_config.json"

// configFile is tokenizer_config.json.
type configFile struct {
	Class          string               `json:"tokenizer_class"`
	Legacy         bool                 `json:"legacy"`
	AddBOS         *bool                `json:"add_bos_token"`
	AddPrefixSpace *bool                `json:"add_prefix_space"`
	SplitSpecial   bool                 `json:"split_special_tokens"`
	AddedTokens    map[int32]addedToken `json:"added_tokens_decoder"`
	ChatTemplate   templateSource       `json:"chat_template"`
	BOS            tokenName            `json:"bos_token"`
	EOS            tokenName            `json:"eos_token"`
	Pad            tokenName            `json:"pad_token"`
	Unknown        tokenName            `json:"unk_token"`
}

func readConfig(dir string) (*configFile, error) {
	path := filepath.Join(dir, configName)
	c := new(configFile)
	if err := readOptionalJSON(path, c); err != nil {
		return nil, err
	}
	if c.SplitSpecial {
		return nil, fmt.Errorf("%s: %w", path, unsupported("split_special_tokens"))
	}
	return c, nil
}

// adjust changes the stages of tokenizer.json as transformers 5 does, whose class LlamaTokenizer has its own handling of spaces. Models of
// other types, such as Mistral and Phi-3, name that class too, but their stages are left unchanged.
func (c *configFile) adjust(dir string, file *tokenizerFile) error {
	if !file.Model.ByteFallback {
		if c.AddPrefixSpace != nil && *c.AddPrefixSpace {
			return fmt.Errorf("%s: %w", filepath.Join(dir, configName), unsupported("add_prefix_space"))
		}
		return nil
	}
	var model struct {
		Type string `json:"model_type"`
	}
	if err := readOptionalJSON(filepath.Join(dir, "config.json"), &model); err != nil {
		return err
	}
	if strings.HasPrefix(c.Class, "LlamaTokenizer") && (model.Type == "" || model.Type == "llama") {
		file.Normalizer = nil
		file.PreTokenizer = &stage{Type: "Metaspace", Replacement: metaspace, PrependScheme: "first", AddPrefixSpace: c.AddPrefixSpace, Split: new(false)}
		if c.Legacy {
			file.PreTokenizer.PrependScheme = "always"
		}
	}
	return nil
}

// addedBOS returns the token that add_bos_token asks for. Only some classes have that option, and for them it is on by default.
func (c *configFile) addedBOS(file *tokenizerFile) []int32 {
	switch strings.TrimSuffix(c.Class, "Fast") {
	case "LlamaTokenizer", "CodeLlamaTokenizer", "GemmaTokenizer", "CohereTokenizer":
		if id, ok := file.id(string(c.BOS)); ok && (c.AddBOS == nil || *c.AddBOS) {
			return []int32{id}
		}
	}
	return nil
}

// withAddedTokens appends the added tokens that only the config lists.
func (c *configFile) withAddedTokens(tokens []addedToken) []addedToken {
	known := make(map[int32]bool, len(tokens))
	for _, t := range tokens {
		known[t.ID] = true
	}
	for _, id := range slices.Sorted(maps.Keys(c.AddedTokens)) {
		if t := c.AddedTokens[id]; !known[id] {
			t.ID = id
			tokens = append(tokens, t)
		}
	}
	return tokens
}

// tokenName is a special token, written as a string or as {"content": ...}.
type tokenName string

func (n *tokenName) UnmarshalJSON(data []byte) error {
	if data[0] != '{' {
		return json.Unmarshal(data, (*string)(n))
	}
	var t addedToken
	err := json.Unmarshal(data, &t)
	*n = tokenName(t.Content)
	return err
}

// templateSource is a chat template, written as a string or as the entry named "default" in a list.
type templateSource string

func (s *templateSource) UnmarshalJSON(data []byte) error {
	if data[0] != '[' {
		return json.Unmarshal(data, (*string)(s))
	}
	var list []struct{ Name, Template string }
	err := json.Unmarshal(data, &list)
	for _, t := range list {
		if t.Name == "default" {
			*s = templateSource(t.Template)
		}
	}
	return err
}

// idList is one token id or a list of them.
type idList []int32

func (l *idList) UnmarshalJSON(data []byte) error {
	if data[0] == '[' || data[0] == 'n' {
		return json.Unmarshal(data, (*[]int32)(l))
	}
	*l = make(idList, 1)
	return json.Unmarshal(data, &(*l)[0])
}

// readEOS returns the tokenizer's eos_token together with eos_token_id of generation_config.json, or else of config.json.
func readEOS(dir string, config *configFile, file *tokenizerFile) ([]int32, error) {
	var model struct {
		EOS idList `json:"eos_token_id"`
	}
	for _, name := range []string{"generation_config.json", "config.json"} {
		if err := readOptionalJSON(filepath.Join(dir, name), &model); err != nil {
			return nil, err
		}
		if len(model.EOS) > 0 {
			break
		}
	}
	eos := model.EOS
	if config.EOS != "" {
		id, ok := file.id(string(config.EOS))
		if !ok {
			return nil, fmt.Errorf("%s: eos_token %q is not in tokenizer.json", filepath.Join(dir, configName), config.EOS)
		}
		eos = append(eos, id)
	}
	slices.Sort(eos)
	return slices.Compact(eos), nil
}
