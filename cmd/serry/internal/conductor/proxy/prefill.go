package proxy

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/tidwall/gjson"
)

const (
	// pullTimeout is how long a vLLM decoder waits for a Mooncake prefill, by default. Cancelling the prefill later does no harm.
	pullTimeout = 480 * time.Second

	// usageWait is how long an answer's usage waits for the prefiller's. The prefill has ended by then, so that is on its way.
	usageWait = 5 * time.Second
)

// prefillLeg is a prefill that runs beside its decode leg.
type prefillLeg struct {
	cancel  context.CancelFunc
	done    chan struct{}
	awaited atomic.Bool // a Mooncake decoder may have been told to pull its blocks
}

// wait returns when the leg or ctx has ended, or after limit.
func (l *prefillLeg) wait(ctx context.Context, limit time.Duration) {
	if !l.ended() {
		select {
		case <-l.done:
		case <-ctx.Done():
		case <-time.After(limit):
		}
	}
}

func (l *prefillLeg) ended() bool {
	select {
	case <-l.done:
		return true
	default:
		return false
	}
}

// startPrefill sends the prefill leg in the background. The leg does not end with the attempt's context; finish decides that. In
// vLLM, a Mooncake decoder's pull holds one of the prefiller's few sender tasks until the prefill has finished. An aborted prefill
// never finishes, so the task and the decoder's blocks would be held for pullTimeout.
func (a *attempt) startPrefill(body []byte) {
	ctx, cancel := context.WithCancel(a.prefiller.life)
	a.leg = &prefillLeg{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(a.leg.done)
		memory := allowance{pool: a.proxy.buffered}
		defer memory.release()
		_, f := a.prefill(ctx, body, &memory)
		if f != nil && ctx.Err() == nil {
			a.abort(f)
		}
	}()
}

// finish ends the prefill leg and the placement of an attempt that has ended. A leg that a decoder waits for runs on, and keeps its
// place in the prefiller's queue and its request's share of the proxy's limits.
func (a *attempt) finish(output int, f *failure) {
	fleet, leg := a.proxy.fleet, a.leg
	if leg == nil || leg.ended() || !leg.awaited.Load() {
		if leg != nil {
			leg.cancel()
			<-leg.done
		}
		fleet.finish(a.placement, output, f)
		return
	}
	if f == nil { // the prefill is over, and only its answer is late
		fleet.finish(a.placement, output, f)
	}
	a.holders.Add(1)
	go func() {
		defer a.call.release()
		leg.wait(context.Background(), pullTimeout)
		leg.cancel()
		<-leg.done
		if f != nil {
			fleet.finish(a.placement, output, f)
		}
	}()
}

// prefill runs the prefill leg to its end. It returns the answer, unless that was streamed, as SGLang's is.
func (a *attempt) prefill(ctx context.Context, body []byte, memory *allowance) (answer []byte, f *failure) {
	response, f := a.post(ctx, a.prefiller, body, memory)
	if f != nil {
		return nil, f
	}
	defer response.Body.Close()
	if a.proxy.cfg.Protocol == SGLang && isEventStream(response) {
		for events := a.newEventReader(a.prefiller, response.Body, memory); f == nil && !events.done; {
			if _, f = events.next(); f == nil {
				f = events.reported
			}
		}
	} else {
		answer, f = a.readObject(a.prefiller, response.Body, memory)
	}
	if f != nil {
		return nil, f
	}
	usage := a.api.usageOf(answer)
	if reused := a.api.cachedTokens(usage); reused.Type == gjson.Number {
		a.proxy.decisions.edit(func() { a.record.Attempts[a.try].Reused = new(reused.Int()) })
	}
	a.mu.Lock()
	a.prefillDone, a.prefilledAt, a.usage = true, time.Now(), usage
	running := a.ctx.Err() == nil
	if running && !a.committed && a.request.stream {
		a.stall.Reset(a.proxy.cfg.StallTimeout)
	} else if !a.committed {
		a.stall.Stop()
	}
	a.mu.Unlock()
	refusal, wait := a.proxy.fleet.prefilled(a.placement, true, running && !a.request.stream)
	if refusal != "" && running {
		return nil, a.proxy.refuse(refusal, wait)
	}
	return answer, nil
}

// prefillerLost ends the attempt if it still needs its prefiller, which has died or restarted. SGLang's prefiller answers after the
// transfer, and vLLM's before it. A vLLM decoder that does not stream gives no sign of the transfer either, so it counts as done
// if the prefiller has passed a health check since its answer.
func (a *attempt) prefillerLost() {
	end, _ := errors.AsType[*runEnd](context.Cause(a.prefiller.life))
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.committed || a.ctx.Err() != nil:
	case a.prefillDone && a.proxy.cfg.Protocol == SGLang:
	case !a.prefillDone || a.request.stream || end == nil:
		a.cancel(lost(a.prefiller))
	case end.lastSeen.After(a.prefilledAt):
	case end.replaced: // the decoder was given the old run's engine id, and the new run may have answered
		a.cancel(lost(a.prefiller))
	default: // the decoder may or may not have the blocks
		a.stall.Reset(a.proxy.cfg.StallTimeout)
	}
}

// cacheKey begins the name of every count of cached tokens.
var cacheKey = []byte(`"cache`)

// correctUsage returns a decoder's answer or event with the prefiller's count of cached tokens. A vLLM decoder counts the
// transferred tokens as cached, while SGLang's is told the prefiller's count.
func (a *attempt) correctUsage(object []byte) []byte {
	protocol := a.proxy.cfg.Protocol
	if a.prefiller == nil || protocol == SGLang || !bytes.Contains(object, cacheKey) || !a.api.cachedTokens(a.api.usageOf(object)).Exists() {
		return object
	}
	if a.leg != nil {
		a.leg.wait(a.ctx, usageWait)
	}
	a.mu.Lock()
	usage := a.usage
	a.mu.Unlock()
	if protocol == NIXL && a.api.cachedTokens(usage).Type != gjson.Number { // its transfer parameters may have carried the count
		return object
	}
	return a.api.withCacheOf(object, usage)
}

// correctStreamUsage applies correctUsage to some complete events.
func (a *attempt) correctStreamUsage(chunk []byte) (out []byte) {
	if a.prefiller == nil || !bytes.Contains(chunk, cacheKey) {
		return chunk
	}
	for line := range bytes.Lines(chunk) {
		if data, ok := bytes.CutPrefix(line, []byte("data:")); ok {
			out, line = append(out, "data:"...), a.correctUsage(data)
		}
		out = append(out, line...)
	}
	return out
}
