package openai

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/model/tokenizer"
)

// delta is one token of one choice and the text that can now be sent, or the error that ends the choice.
type delta struct {
	index int
	token Token
	text  string
	err   error
}

// generation runs the choices of one HTTP request and merges their tokens into one channel.
type generation struct {
	deltas  chan delta
	cancel  context.CancelFunc
	readers sync.WaitGroup
}

// generate submits all choices, or none if the engine refuses one. The caller must close the generation.
func (h *handler) generate(ctx context.Context, choices []Request, stop []string) (*generation, error) {
	ctx, cancel := context.WithCancel(ctx)
	g := &generation{deltas: make(chan delta), cancel: cancel}
	for i, req := range choices {
		choiceCtx, cancelChoice := context.WithCancel(ctx)
		stream, err := h.engine.Submit(choiceCtx, req)
		if err != nil {
			cancelChoice()
			g.close()
			return nil, err
		}
		c := &choiceReader{index: i, req: req, stream: stream, tok: h.tok, text: newTextDecoder(stop), metrics: h.metrics, last: time.Now()}
		g.readers.Go(func() {
			defer cancelChoice() // frees the choice in the engine after a stop string, while the others go on
			c.forward(ctx, g.deltas)
		})
	}
	return g, nil
}

// close cancels the choices that are still running.
func (g *generation) close() {
	g.cancel()
	g.readers.Wait()
}

// choiceReader converts the tokens of one choice to text.
type choiceReader struct {
	index   int
	req     Request
	stream  Stream
	tok     *tokenizer.Tokenizer
	text    *textDecoder
	metrics *metrics
	count   int       // tokens so far
	last    time.Time // when the previous token arrived, or the request was submitted
}

func (c *choiceReader) forward(ctx context.Context, to chan<- delta) {
	for {
		d := c.next()
		select {
		case to <- d:
		case <-ctx.Done():
			return
		}
		if d.err != nil || d.token.Finish != "" {
			return
		}
	}
}

func (c *choiceReader) next() delta {
	token, err := c.stream.Next()
	if err != nil {
		return delta{index: c.index, err: err}
	}
	now := time.Now()
	c.metrics.observeToken(c.count == 0, now.Sub(c.last), len(c.req.Prompt))
	c.count, c.last = c.count+1, now

	var tokenBytes []byte
	if !slices.Contains(c.req.StopTokens, token.ID) {
		tokenBytes = c.tok.TokenBytes(token.ID)
	}
	text, stopped := c.text.add(tokenBytes, token.Finish != "")
	if stopped {
		token.Finish = FinishStop
	}
	if token.Finish != "" {
		c.metrics.finished.WithLabelValues(string(token.Finish)).Inc()
	}
	return delta{index: c.index, token: token, text: text}
}
