package proxy

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// The outcomes of a stream whose instance has failed.
const (
	streamContinued = "continued"
	streamRefused   = "refused" // it cannot be continued correctly
	streamFailed    = "failed"  // no instance has taken it
)

// plainBody returns what a plain instance is sent: the client's request, or its continuation if the client has part of a stream.
func (a *attempt) plainBody() ([]byte, *failure) {
	var change resume.Change
	var err error
	switch {
	case a.answered:
		change, err = a.stream.Continue(a.detokenize)
	case a.request.stream && a.api.completion && a.vllm && a.proxy.cfg.Retries > 0:
		a.stream, change = resume.New(a.request.get, a.request.chat)
	default:
		a.stream = nil
	}
	if err != nil {
		return nil, a.resumeFailure(err)
	}
	if a.decoder.siblings > 1 && a.api.generates() && a.proxy.fleet.isSGLang(a.decoder.engine) { // not all its routes read the header
		change.Add = `"routed_dp_rank":` + a.decoder.header
	}
	return a.request.encode(func(name string) bool { return !slices.Contains(change.Drop, name) }, change.Add), nil
}

func (a *attempt) detokenize(ids []int32) (string, error) {
	list, _ := json.Marshal(ids)
	body := a.request.encode(func(name string) bool { return name == "model" }, `"tokens":`+string(list))
	from := a.decoder.engine
	response, err := a.proxy.send(a.ctx, "detokenize", http.MethodPost, from.URL+"/detokenize", a.proxy.engineHeader(a.http.Header, a.engineID), body)
	if err != nil {
		return "", readFailure(from, err)
	}
	defer response.Body.Close()
	memory := allowance{pool: a.proxy.buffered}
	defer memory.release()
	answer, err := memory.readAll(response.Body, a.proxy.cfg.MaxBody)
	if err != nil {
		return "", readFailure(from, err)
	}
	text := gjson.GetBytes(answer, "prompt")
	if response.StatusCode != http.StatusOK || text.Type != gjson.String {
		return "", rubbish(from, "/detokenize answered with status %d and no text", response.StatusCode)
	}
	return text.Str, nil
}

// resumeFailure converts an error of package resume.
func (a *attempt) resumeFailure(err error) *failure {
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	if obstacle, ok := errors.AsType[resume.Obstacle](err); ok {
		return notContinuable(obstacle)
	}
	return blame(a.decoder.engine, http.StatusBadGateway, "instance_error", err.Error(), nil)
}

const notContinuableCode = "stream_not_continuable"

func notContinuable(why resume.Obstacle) *failure {
	return fail(http.StatusBadGateway, notContinuableCode, "the instance has failed, and this stream cannot be continued because %s; send the request again", why)
}

// rewrite returns what the client gets for a part of a tracked stream, and the failure that ends the attempt after it. The result
// is valid until the next call.
func (a *attempt) rewrite(chunk []byte, events *eventReader) ([]byte, *failure) {
	out := a.rewritten[:0]
	defer func() { a.rewritten = out }()
	for line := range bytes.Lines(chunk) {
		data, isData := bytes.CutPrefix(line, []byte("data:"))
		data = bytes.TrimSpace(data)
		var err error
		switch {
		case line[0] == ':' && a.answered: // a comment keeps the connection alive
			out = append(append(out, line...), '\n')
		case !isData:
		case string(data) == "[DONE]" && (a.stream.Finished() || a.stream.Obstacle() != ""):
			out = a.stream.AppendDone(out)
		case string(data) == "[DONE]":
			return out, rubbish(events.from, "the stream has ended without a finish reason")
		case events.reported != nil && bytes.Equal(data, events.reported.body):
			return out, events.reported
		default:
			out, err = a.stream.Event(out, data)
		}
		if err != nil {
			return out, a.resumeFailure(err)
		}
		if a.stream.Stopped() {
			out, events.done, events.err = a.stream.AppendEnd(out), true, context.Canceled
			break
		}
	}
	// An instance that fails its health checks keeps the streams that no other one can finish.
	if a.stream.Obstacle() != "" {
		a.pinned.Store(true)
	}
	return out, nil
}

// interrupted returns the error that ends a tracked stream which the client has begun to get.
func (c *call) interrupted(f *failure) *failure {
	switch {
	case f.code == notContinuableCode:
		c.proxy.metrics.continued.WithLabelValues(streamRefused).Inc()
	case c.broken && f.status != statusClientGone:
		c.proxy.metrics.continued.WithLabelValues(streamFailed).Inc()
		cause := f
		f = fail(max(cause.status, http.StatusInternalServerError), "stream_not_continued", "the instance has failed, and no other one has continued the stream: %s", cause.message)
		if theirs := gjson.GetBytes(cause.body, "error.message").Str; theirs != "" {
			f.message += ": " + theirs
		}
		f.detail = cause.detail
	}
	return f
}

// awaitInstance waits until a retry has somewhere to go, for at most the stall timeout. It returns false if it has not.
func (c *call) awaitInstance(ctx context.Context, failed []*engine) bool {
	ctx, cancel := context.WithTimeout(ctx, c.proxy.cfg.StallTimeout)
	defer cancel()
	for !c.proxy.fleet.canRetry(c, failed) {
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
			return false
		}
	}
	return true
}
