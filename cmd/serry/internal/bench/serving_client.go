package bench

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"
)

const servingRequestTimeout = 15 * time.Minute

// servingClient calls /v1/completions of serry's model server or of vLLM.
type servingClient struct {
	url  string
	http *http.Client
}

func newServingClient(url string) *servingClient {
	return &servingClient{url, &http.Client{Timeout: servingRequestTimeout, Transport: &http.Transport{DisableKeepAlives: true}}}
}

// completionRequest is the body of a request. It always generates MaxTokens tokens, because post sets IgnoreEOS.
type completionRequest struct {
	Model       string  `json:"model"`
	Prompt      string  `json:"prompt"`
	MaxTokens   int     `json:"max_tokens"`
	Temperature float64 `json:"temperature"`
	Seed        int     `json:"seed,omitempty"`
	IgnoreEOS   bool    `json:"ignore_eos"`
	Stream      bool    `json:"stream,omitempty"`
	Trace       bool    `json:"trace,omitempty"`
}

// tokenUsage holds the token counts of an answer.
type tokenUsage struct {
	Prompt     int `json:"prompt_tokens"`
	Completion int `json:"completion_tokens"`
}

// streamedToken is a token of a traced stream.
type streamedToken struct {
	ID   int32  `json:"id"`
	Rank int    `json:"rank"`
	Hash string `json:"logits_hash"`

	arrived time.Time
	step    serverStep // the step that sampled it; zero if that step's event was not seen
}

func (c *servingClient) healthy(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	body, err := c.call(ctx, http.MethodGet, "/health", nil)
	if err == nil {
		body.Close()
	}
	return err == nil
}

// settled reports whether serry's server is healthy and is not copying experts.
func (c *servingClient) settled(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	body, err := c.call(ctx, http.MethodGet, "/health", nil)
	if err != nil {
		return false
	}
	defer body.Close()
	var health struct{ Placement struct{ Busy bool } }
	return json.NewDecoder(body).Decode(&health) == nil && !health.Placement.Busy
}

func (c *servingClient) call(ctx context.Context, method, path string, body []byte) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, method, c.url+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(resp.Body, 1000))
		return nil, fmt.Errorf("%s answered HTTP %d: %s", path, resp.StatusCode, bytes.TrimSpace(text))
	}
	return resp.Body, nil
}

func (c *servingClient) post(ctx context.Context, req completionRequest) (io.ReadCloser, error) {
	req.Model, req.IgnoreEOS = servedName, true
	body, err := json.Marshal(req)
	if err != nil {
		return nil, err
	}
	return c.call(ctx, http.MethodPost, "/v1/completions", body)
}

func (c *servingClient) complete(ctx context.Context, req completionRequest) (tokenUsage, error) {
	body, err := c.post(ctx, req)
	if err != nil {
		return tokenUsage{}, err
	}
	defer body.Close()
	var answer struct{ Usage tokenUsage }
	if err := json.NewDecoder(body).Decode(&answer); err != nil {
		return tokenUsage{}, fmt.Errorf("reading an answer: %w", err)
	}
	if got := answer.Usage.Completion; got != req.MaxTokens {
		return tokenUsage{}, fmt.Errorf("an answer has %d tokens, want %d", got, req.MaxTokens)
	}
	return answer.Usage, nil
}

// stream sends a streaming request to serry's server, and returns its tokens. After each token it calls received with the count so far.
func (c *servingClient) stream(ctx context.Context, req completionRequest, received func(count int)) (tokens []streamedToken, err error) {
	req.Stream, req.Trace = true, true
	body, err := c.post(ctx, req)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	lines := bufio.NewScanner(body)
	for lines.Scan() {
		arrived := time.Now()
		data, ok := strings.CutPrefix(lines.Text(), "data: ")
		if !ok {
			continue
		}
		if data == "[DONE]" && len(tokens) == req.MaxTokens {
			return tokens, nil
		}
		var chunk struct {
			Choices []struct{ Trace []streamedToken }
		}
		if json.Unmarshal([]byte(data), &chunk) != nil || len(chunk.Choices) != 1 {
			return nil, fmt.Errorf("a stream ended after %d of %d tokens with %s", len(tokens), req.MaxTokens, data)
		}
		for _, t := range chunk.Choices[0].Trace {
			t.arrived = arrived
			tokens = append(tokens, t)
			received(len(tokens))
		}
	}
	return nil, errors.Join(fmt.Errorf("a stream broke off after %d of %d tokens", len(tokens), req.MaxTokens), lines.Err())
}

// promptSentences are ordinary prose, so that tokens are routed to experts as in real use.
var promptSentences = []string{
	"The harbour town woke early, and the fishing boats were out before the bakery had opened.",
	"A hash table finds a value in constant time on average, provided that few keys collide.",
	"In 1854 a physician traced an outbreak of cholera to a single water pump in London.",
	"Whisk the eggs with sugar until they are pale, then fold in the flour and melted butter.",
	"The central bank raised interest rates again because prices had risen for six months.",
	"Plants turn sunlight, water and carbon dioxide into sugar, and release oxygen as they do.",
	"She read the letter twice, put it in her coat pocket and walked to the railway station.",
	"The tenant must give thirty days of written notice before the agreement comes to an end.",
	"After a goalless first half, the visitors scored twice and won the match in the rain.",
	"Every prime number greater than two is odd, but not every odd number is prime.",
	"The orchestra began the slow movement so quietly that the audience held its breath.",
	"Glaciers carved these valleys long ago and left deep lakes behind when they melted.",
}

// servingPrompt returns a text of the given number of words. It begins with its number, so no two share a prefix.
func servingPrompt(number, words int) string {
	rng := rand.New(rand.NewPCG(uint64(number), 0))
	text := []string{fmt.Sprintf("%d.", number)}
	for len(text) < words {
		text = append(text, strings.Fields(promptSentences[rng.IntN(len(promptSentences))])...)
	}
	return strings.Join(text[:words], " ")
}
