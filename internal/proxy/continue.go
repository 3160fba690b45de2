package proxy

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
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

const noPlugin resume.Obstacle = "that needs the plugin serry-vllm in the instances"

// track returns the request from which the attempt's legs are made: the client's, with what makes its stream continuable, or its
// continuation if the client has part of the stream.
func (a *attempt) track() (*request, *failure) {
	var change resume.Change
	named := a.api.last != nil
	if !a.answered {
		a.stream = nil
		a.recorded.release()
	}
	switch {
	case a.outer != "":
		if a.resumeMode = a.outer; a.request.resumed != "" {
			change.Add = `"` + resume.Field + `":` + a.request.resumed
		}
	case a.answered:
		var err error
		if change, err = a.stream.Continue(a.detokenize); err != nil {
			return nil, a.resumeFailure(err)
		}
		a.resumeMode, a.earlier = either(a.replayed(), resume.Replay, ""), either(a.replayed(), a.stream.Tokens(), 0)
	case !a.request.stream || !a.vllm || a.proxy.cfg.Retries == 0 || a.api == generateAPI:
	case a.replays:
		a.stream, a.resumeMode = resume.NewReplayed(a.request.get, named, a.reserve), resume.Record
	case named:
		a.stream = resume.NewRefused(noPlugin, named)
	default:
		a.stream, change = resume.NewPrompted(a.request.get, a.request.chat)
	}
	if a.prefiller == nil && a.decoder.siblings > 1 && a.api.generates() && a.proxy.fleet.isSGLang(a.decoder.engine) { // not all its routes read the header
		change.Add = `"routed_dp_rank":` + a.decoder.header
	}
	return a.request.with(change), nil
}

// replayed reports whether only an instance with the plugin can continue the client's stream.
func (c *call) replayed() bool {
	_, ok := c.stream.(*resume.Replayed)
	return ok && c.answered
}

// prompted returns the call's stream if it is continued without the plugin, and otherwise nil.
func (c *call) prompted() *resume.Prompted {
	s, _ := c.stream.(*resume.Prompted)
	return s
}

// reserve takes memory for the record of the call's stream.
func (c *call) reserve(n int) bool {
	return c.recorded.held+int64(n) <= c.proxy.cfg.MaxBody && c.recorded.take(int64(n))
}

// checkPlugin notices an instance that has lost the plugin since its last health check. It would start the answer again.
func (a *attempt) checkPlugin(response *http.Response) *failure {
	switch {
	case a.outer != "": // the outer proxy checks it
		a.writer.Header()[resume.Header] = response.Header[resume.Header]
	case a.resumeMode == "" || response.Header.Get(resume.Header) == resume.Protocol:
	case a.answered:
		return rubbish(a.decoder.engine, "it does not come from the plugin serry-vllm")
	default:
		a.stream = resume.NewRefused(noPlugin, a.api.last != nil)
	}
	return nil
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
	f := blame(a.decoder.engine, http.StatusBadGateway, "instance_error", err.Error(), nil)
	f.err = err
	return f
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
		case line[0] == ':':
			out, err = a.stream.Comment(out, line)
		case !isData:
		case string(data) == "[DONE]":
			out, err = a.stream.Done(out)
		case events.reported != nil && (bytes.Equal(data, events.reported.body) || gjson.GetBytes(data, "type").Str == "response.failed"):
			return out, events.reported
		default:
			out, err = a.stream.Event(out, data)
		}
		if err != nil {
			return out, a.resumeFailure(err)
		}
		if s := a.prompted(); s != nil && s.Stopped() {
			out, events.done, events.err = s.AppendEnd(out), true, context.Canceled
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
	case f.code == notContinuableCode || f.code == crashingCode:
		c.proxy.metrics.continued.WithLabelValues(streamRefused).Inc()
		c.proxy.cfg.Log.Warn("stream refused", "request", c.id, "tokens", c.stream.Tokens(), "error", f.Error())
	case c.broken && f.status != statusClientGone:
		c.proxy.metrics.continued.WithLabelValues(streamFailed).Inc()
		cause := f
		f = fail(max(cause.status, http.StatusInternalServerError), "stream_not_continued", "the instance has failed, and no other one has continued the stream: %s", cause.message)
		if theirs := gjson.GetBytes(cause.body, "error.message").Str; theirs != "" {
			f.message += ": " + theirs
		}
		f.detail = cause.detail
		c.proxy.cfg.Log.Warn("stream not continued", "request", c.id, "tokens", c.stream.Tokens(), "error", cause.Error())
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
