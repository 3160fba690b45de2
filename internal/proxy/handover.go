package proxy

import (
	"context"
	"io"
	"net/http"
	"time"

	"github.com/tidwall/gjson"
)

// With vLLM's protocols the legs run one after the other, because a Mooncake prefiller needs exactly one pull for each finished
// prefill. If no pull comes, it keeps the blocks for eight minutes. An extra pull occupies one of its few sender tasks for as long,
// and when all are occupied it transfers nothing. A decoder sends a pull for each request, even one that it refuses, and a second
// pull if the connection closes during a request that is not streamed. So the proxy calls the decoder only after the prefill has
// succeeded, and keeps both connections open when the client disconnects.

// abortInterval is the time between requests to abort a decode. They are repeated because an abort that arrives before the decode request
// has no effect.
const abortInterval = time.Second

func clientGone() *failure {
	return fail(statusClientGone, "client_gone", "the client has disconnected")
}

// orphaned reports whether the attempt goes on although its client has disconnected.
func (a *attempt) orphaned() bool { return a.outlivesClient && a.http.Context().Err() != nil }

// prefillFirst runs a vLLM prefill leg, and returns the request body for the decoder.
func (a *attempt) prefillFirst(r *request) ([]byte, *failure) {
	protocol := a.proxy.cfg.Protocol
	prefill, decode := protocol.bodies(r, a.prefiller)
	answer, f := a.prefill(a.ctx, prefill, &a.memory)
	if answer == nil {
		return nil, f
	}
	decode = protocol.decodeAfter(r, answer, decode)
	if f == nil && a.http.Context().Err() != nil {
		f = clientGone()
	}
	if f != nil {
		a.discardBlocks(gjson.GetBytes(decode, "kv_transfer_params"))
	}
	return decode, f
}

// discardBlocks frees the blocks of a prefill that is no longer needed. To do so, it makes the decoder pull them and generate one token.
func (a *attempt) discardBlocks(parameters gjson.Result) {
	if !parameters.IsObject() {
		return
	}
	p, header := a.proxy, a.headerFor(a.decoder)
	a.holders.Add(1)
	go func() {
		defer a.call.release()
		ctx, cancel := context.WithTimeout(a.decoder.life, p.cfg.StallTimeout)
		defer cancel()
		p.postForStatus(ctx, "discard", a.decoder.engine.URL+a.api.path, header, oneToken(a.request, parameters.Raw))
	}()
}

// abortDecode repeatedly asks the decoder to abort a request that is not streamed and whose client has disconnected, until the request
// ends. The request still runs to completion if the decoder's abort route is not enabled, or if the request uses the Responses API.
func (a *attempt) abortDecode() {
	p, e := a.proxy, a.decoder.engine
	body := []byte(`{"request_ids":[` + quote("cmpl-"+a.engineID.name+"-0") + "," + quote("chatcmpl-"+a.engineID.name) + "]}")
	// Many clients disconnect as soon as they have their answer.
	for a.legs.awaitsAnswer() && a.ctx.Err() == nil && !a.decoder.refusesAborts.Load() {
		status := p.postForStatus(a.ctx, "abort", e.URL+"/inference/v1/abort_requests", a.headerFor(a.decoder), body)
		if (status == http.StatusForbidden || status == http.StatusNotFound) && !a.decoder.refusesAborts.Swap(true) {
			p.cfg.Log.Warn("requests that are not streamed run to their end after their client has left; start vLLM with --enable-scale-out to abort them",
				"role", e.role, "url", e.URL)
		}
		select {
		case <-time.After(abortInterval):
		case <-a.ctx.Done():
		}
	}
}

// postForStatus sends a POST request and returns only the status of the response, or 0 if there was no response.
func (p *Proxy) postForStatus(ctx context.Context, name, url string, header http.Header, body []byte) int {
	response, err := p.send(ctx, name, http.MethodPost, url, header, body)
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	_, _ = io.CopyN(io.Discard, response.Body, maxProbeBody)
	return response.StatusCode
}
