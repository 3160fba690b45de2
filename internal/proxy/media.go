package proxy

import (
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// mediaTokens is what an image, a recording or a video counts as when no tokenizer has seen it. Its size in bytes says little
// about its tokens.
const mediaTokens = 1024

// maxMedia is the number of media parts that are recognized in a request of any size. Each part takes memory for mediaTokens tokens however
// small it is. Further parts are therefore recognized only as far as the request's size covers that memory, and the rest count as text.
const maxMedia = 64

// mediaParts returns the content parts of a chat that are not text, in order. Their Index is an offset into messages.Raw.
func mediaParts(messages gjson.Result) []gjson.Result {
	messages.Index = 0
	return appendMedia(nil, messages, 0, maxMedia+len(messages.Raw)/(mediaTokens*bytesPerToken))
}

// appendMedia appends the media parts in a list of messages or parts, until found has limit elements. It recurses because a tool result is
// a part that contains parts.
func appendMedia(found []gjson.Result, list gjson.Result, depth, limit int) []gjson.Result {
	if !list.IsArray() || depth > 2 {
		return found
	}
	for _, item := range list.ForEach {
		switch {
		case len(found) == limit:
			return found
		case depth > 0 && isMedia(item):
			found = append(found, item)
		default:
			found = appendMedia(found, item.Get("content"), depth+1, limit)
			found = appendMedia(found, item.Get("output"), depth+1, limit)
		}
	}
	return found
}

// isMedia reports whether a content part is not text. It looks at the part's field names, because vLLM also accepts parts without a type.
func isMedia(part gjson.Result) bool {
	for key := range part.ForEach {
		switch kind, _, _ := strings.Cut(strings.TrimPrefix(key.Str, "input_"), "_"); kind {
		case "image", "audio", "video", "file", "source":
			return true
		}
	}
	return false
}

// mediaToken returns a token that stands for a part. It is negative, so that it is in no vocabulary.
func mediaToken(part gjson.Result) int32 { return int32(xxhash.Sum64String(part.Raw)) | -1<<31 }

// markMedia changes an engine's tokens so that they depend on the request's media. This is needed because all images of one size get the
// same placeholder tokens. If there is exactly one run of placeholders for each part, each part changes the first token of its run.
// Otherwise all parts change the first token of the prompt.
func markMedia(tokens []int32, parts []gjson.Result) {
	var runs []int
	for start, end := 0, 0; start < len(tokens); start = end {
		for end < len(tokens) && tokens[end] == tokens[start] {
			end++
		}
		if end-start >= prefix.Block {
			runs = append(runs, start)
		}
	}
	for i, part := range parts {
		if len(runs) == len(parts) {
			tokens[runs[i]] = mediaToken(part)
		} else if len(tokens) > 0 {
			tokens[0] = tokens[0]*31 + mediaToken(part)
		}
	}
}
