package proxy

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// startPrefill sends SGLang's prefill leg in the background.
func (a *attempt) startPrefill(body []byte) {
	a.legs.ended = make(chan struct{})
	go func() {
		defer close(a.legs.ended)
		memory := a.proxy.bodyAllowance()
		defer memory.release()
		if _, f := a.prefill(a.ctx, body, &memory); f != nil {
			a.abort(f)
		}
	}()
}

// awaitPrefill gives the prefiller of a finished request time to end its answer.
func (a *attempt) awaitPrefill() {
	select {
	case <-a.legs.ended:
	case <-a.ctx.Done():
	case <-time.After(prefillGrace):
	}
}

// prefill runs the prefill leg to its end. It returns the prefiller's answer, or nil if that was streamed, as SGLang's can be. If the
// scheduler rejects the request after the prefill, it returns both the answer and the failure.
func (a *attempt) prefill(ctx context.Context, body []byte, memory *allowance) (answer []byte, f *failure) {
	response, f := a.post(ctx, a.prefiller, body, memory)
	if f != nil {
		return nil, f
	}
	defer func() { closeLeg(response.Body, f) }()
	if a.proxy.cfg.Protocol == SGLang && isEventStream(response) {
		for events := a.newEventReader(a.prefiller, response, memory); f == nil && !events.done; {
			_, f = events.next()
			if f == nil {
				f = events.reported
			}
			if events.refusal != "" {
				f = refusedBy(a.prefiller.engine, events.refusal)
			}
		}
	} else {
		answer, f = a.readObject(a.prefiller, response, memory)
	}
	if f != nil {
		return nil, f
	}
	a.prefiller.engine.progressed.set(time.Now())
	usage := a.api.usageOf(answer)
	if reused := a.api.cachedTokens(usage); reused.Type == gjson.Number {
		a.proxy.decisions.edit(func() { a.explained.Reused = new(reused.Int()) })
	}
	a.legs.mu.Lock()
	a.legs.prefillDone, a.legs.prefilledAt, a.legs.usage = true, time.Now(), usage
	running := a.ctx.Err() == nil
	if running && !a.legs.committed && a.streams() {
		a.watch.waiting.set(a.legs.prefilledAt)
	} else if !a.legs.committed {
		a.watch.waiting.clear()
	}
	a.legs.mu.Unlock()
	refusal, wait := a.proxy.fleet.prefilled(a.placement, true, running && !a.streams())
	if refusal != "" && running && !a.continues {
		return answer, a.refuse(refusal, wait)
	}
	return answer, nil
}

// prefillerLost runs when the prefiller has died or restarted, and ends the attempt if it still needs the prefiller. SGLang's prefiller
// answers only after the KV transfer, so its answer proves the transfer. vLLM's answers before it. If the request is not streamed, the
// decoder does not report the transfer's end. The proxy then assumes that the transfer is done if the prefiller stayed alive until a later
// health check.
func (a *attempt) prefillerLost() {
	end, _ := errors.AsType[*runEnd](context.Cause(a.prefiller.life))
	a.legs.mu.Lock()
	defer a.legs.mu.Unlock()
	switch {
	case a.legs.committed || a.ctx.Err() != nil:
	case a.legs.prefillDone && a.proxy.cfg.Protocol == SGLang:
	case !a.legs.prefillDone || a.streams() || end == nil:
		a.cancel(lost(a.prefiller))
	case end.lastSeen.After(a.legs.prefilledAt):
	case end.replaced: // the decoder was given the old run's engine id, and the new run may have answered
		a.cancel(lost(a.prefiller))
	default: // the decoder may or may not have the blocks
		a.watch.waiting.set(time.Now())
	}
}

// cacheKey is the common prefix of all JSON keys that count cached tokens.
var cacheKey = []byte(`"cache`)

// correctUsage returns a decoder's answer or event with the prefiller's count of cached tokens. A vLLM decoder counts the
// transferred tokens as cached, while SGLang's is told the prefiller's count.
func (a *attempt) correctUsage(object []byte) []byte {
	protocol := a.proxy.cfg.Protocol
	if a.prefiller == nil || protocol == SGLang || !bytes.Contains(object, cacheKey) || !a.api.cachedTokens(a.api.usageOf(object)).Exists() {
		return object
	}
	// NIXL's transfer parameters may have given the decoder the right count, so keep the decoder's.
	if protocol == NIXL && a.api.cachedTokens(a.legs.usage).Type != gjson.Number {
		return object
	}
	return a.api.withCacheOf(object, a.legs.usage)
}

// correctStreamUsage applies correctUsage to each of the complete events in chunk.
func (a *attempt) correctStreamUsage(chunk []byte) (out []byte) {
	if a.prefiller == nil || !bytes.Contains(chunk, cacheKey) {
		return chunk
	}
	for line := range bytes.Lines(chunk) {
		if data, ok := bytes.CutPrefix(line, []byte("data:")); ok {
			out, line = append(out, "data:"...), a.correctUsage(data)
			if before, body, after, wrapped := resume.WholeBody(bytes.TrimLeft(data, " ")); wrapped { // for an outer proxy
				line = slices.Concat([]byte(" "), before, a.correctUsage(body), after)
			}
		}
		out = append(out, line...)
	}
	return out
}
