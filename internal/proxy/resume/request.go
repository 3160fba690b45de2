package resume

import (
	"strings"

	"github.com/tidwall/gjson"
)

// defaultMaxTokens is vLLM's limit for a completion that names none. A chat's default is the rest of the context.
const defaultMaxTokens = 16

// options is what a continuation needs to know of the client's request.
type options struct {
	chat       bool
	maxTokens  int // 0 if the engine decides
	minTokens  int
	tools      bool // the engine may parse the text for tool calls
	wantsIDs   bool
	wantsUsage bool
	seesTokens bool // events show their tokens even if they have no text
}

func readOptions(get Fields, chat bool) options {
	o := options{chat: chat, minTokens: int(get("min_tokens").Int()), wantsIDs: get("return_token_ids").Bool()}
	limit, logprobs := get("max_tokens"), get("logprobs")
	if newer := get("max_completion_tokens"); chat && newer.Type != gjson.Null {
		limit = newer
	}
	o.maxTokens = int(limit.Int())
	if !chat && limit.Type == gjson.Null {
		o.maxTokens = defaultMaxTokens
	}
	o.tools = chat && given(get("tools")) && get("tool_choice").Str != "none"
	usage := get("stream_options")
	o.wantsUsage = usage.Get("include_usage").Bool()
	o.seesTokens = o.wantsIDs || usage.Get("continuous_usage_stats").Bool() || chat && logprobs.Bool() || !chat && logprobs.Type != gjson.Null
	return o
}

// given reports whether a field is present, and neither null nor an empty list.
func given(v gjson.Result) bool {
	return v.Type != gjson.Null && (!v.IsArray() || v.Get("0").Exists())
}

// requestObstacle returns why a request's stream cannot be continued without the plugin, or "" if it can. The tokens so far become part of
// the prompt, so most obstacles are engine state that depends on where the output began.
func requestObstacle(get Fields, chat bool) Obstacle {
	format, choice, temperature := get("response_format"), get("tool_choice"), get("temperature")
	second := get("prompt").Get("1")
	switch {
	case get("n").Int() > 1 || !chat && (second.Type == gjson.String || second.IsArray()):
		return "it has several choices or prompts"
	case get("echo").Bool():
		return "it uses echo"
	case get("presence_penalty").Float() != 0 || get("frequency_penalty").Float() != 0:
		return "its presence or frequency penalty would forget the tokens so far"
	case given(get("seed")) && (!given(temperature) || temperature.Float() != 0):
		return "it samples with a seed, which would not give the same tokens"
	case given(format) && format.Get("type").Str != "text" || choice.IsObject() || choice.Str == "required":
		return "it has structured output or a forced tool call"
	case chat && hasMedia(get("messages")):
		return "its prompt has more than text"
	}
	for _, name := range []string{"structured_outputs", "guided_json", "guided_regex", "guided_choice", "guided_grammar", "bad_words",
		"repetition_detection", "thinking_token_budget", "prompt_embeds", "mm_payload"} {
		if given(get(name)) {
			return Obstacle("it uses " + name)
		}
	}
	return ""
}

func hasMedia(messages gjson.Result) bool {
	for _, message := range messages.ForEach {
		content := message.Get("content")
		if !content.IsArray() {
			continue
		}
		for _, part := range content.ForEach {
			if part.IsObject() && !strings.HasSuffix(part.Get("type").Str, "text") {
				return true
			}
		}
	}
	return false
}
