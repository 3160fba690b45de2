package tokenizer

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"strings"

	"github.com/ardanlabs/jinja"
)

// Message is one turn of a conversation.
type Message struct {
	Role    string `json:"role"`
	Content string `json:"content"`
}

// Chat renders a conversation with the model's chat template, followed by the prompt for the assistant's turn. A
// template that calls strftime_now, as Granite's does without a system message, sees the local date.
func (t *Tokenizer) Chat(messages []Message) (string, error) {
	switch {
	case len(messages) == 0:
		return "", errors.New("a conversation needs at least one message")
	case t.bytesOnly:
		contents := make([]string, len(messages))
		for i, m := range messages {
			contents[i] = m.Content
		}
		return strings.Join(contents, "\n"), nil
	case t.chat == nil:
		return "", errors.New("the model has no chat template; send a plain prompt instead")
	}
	return t.chat.render(messages)
}

// chatTemplate is a compiled chat template, with the variables that are the same for every conversation.
type chatTemplate struct {
	template *jinja.Template
	globals  map[string]any
}

// readChatTemplate returns nil if the model has no template. As in transformers, chat_template.jinja takes precedence.
func readChatTemplate(dir string, config *configFile) (*chatTemplate, error) {
	path := filepath.Join(dir, "chat_template.jinja")
	text, err := readText(path)
	source := string(text)
	if errors.Is(err, fs.ErrNotExist) {
		path, source = filepath.Join(dir, configName), string(config.ChatTemplate)
	} else if err != nil {
		return nil, err
	}
	if source == "" {
		return nil, nil
	}
	// Jinja reads every line ending as \n and drops the last one; the library does neither.
	source = strings.TrimSuffix(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(source), "\n")
	template, err := jinja.Compile(resolveWhitespace(source))
	if err != nil {
		return nil, fmt.Errorf("%s: cannot compile the chat template: %w", path, err)
	}
	c := &chatTemplate{template, map[string]any{"add_generation_prompt": true, "tools": nil, "documents": nil}}
	for name, token := range map[string]tokenName{
		"bos_token": config.BOS, "eos_token": config.EOS, "pad_token": config.Pad, "unk_token": config.Unknown,
	} {
		if token != "" {
			c.globals[name] = string(token)
		}
	}
	return c, nil
}

func (c *chatTemplate) render(messages []Message) (string, error) {
	list := make([]any, len(messages))
	for i, m := range messages {
		list[i] = map[string]any{"role": m.Role, "content": m.Content}
	}
	data := maps.Clone(c.globals)
	data["messages"] = list
	text, err := c.template.Render(data)
	if err != nil {
		return "", fmt.Errorf("the model's chat template rejects the conversation: %w", err)
	}
	return text, nil
}
