package proxy

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// This file has the routes that generate nothing and need no scheduling: lists of models, and the search for a stored response.

// firstAnswer asks the engines in turn, until one answers or the request itself is at fault. It asks at most Retries+1 of them,
// apart from those that refuse the proxy's key.
func (p *Proxy) firstAnswer(engines []*engine, ask func(*engine) *failure) *failure {
	if len(engines) == 0 {
		return p.noInstance()
	}
	var f *failure
	failures, denials := 0, 0
	for n := 0; failures <= p.cfg.Retries && denials < maxDenials; n++ {
		// A router may choose another engine next time, and an engine may accept another key.
		if n >= len(engines) && !p.cfg.Router && !f.denied {
			break
		}
		f = ask(engines[n%len(engines)])
		switch {
		case f == nil || f.culprit == nil:
			return f
		case f.denied:
			denials++
		default:
			failures++
		}
	}
	return f
}

// jsonResponse is an engine's response whose body is a JSON object.
type jsonResponse struct {
	header http.Header
	body   []byte
}

// fetch gets a path from an engine, on behalf of the client request r.
func (p *Proxy) fetch(r *http.Request, e *engine, path string, memory *allowance) (jsonResponse, *failure) {
	ctx, cancel := context.WithTimeout(r.Context(), probeTimeout)
	defer cancel()
	response, err := p.send(ctx, "lookup", http.MethodGet, e.URL+path, p.engineHeader(e, r.Header, requestID(r)), nil)
	if err != nil {
		return jsonResponse{}, readFailure(e, err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return jsonResponse{}, p.engineError(e, r.Header, response, memory)
	}
	body, err := memory.readAll(response.Body, max(p.cfg.MaxBody, maxProbeBody))
	if err != nil {
		return jsonResponse{}, readFailure(e, err)
	}
	if !isObject(body) {
		return jsonResponse{}, invalidResponse(e, "the body is not a JSON object")
	}
	return jsonResponse{response.Header, body}, nil
}

func (p *Proxy) writeObject(w http.ResponseWriter, d jsonResponse) {
	copyResponseHeader(w.Header(), d.header)
	_, _ = w.Write(d.body)
}

// listModels returns the models and adapters of all engines. It queries the engines with the client's key. Among engines that list the
// same models, it needs an answer from only one.
func (p *Proxy) listModels(r *http.Request) (header http.Header, ids, entries []string, failed *failure) {
	memory := p.bodyAllowance()
	defer memory.release()
	failed = p.unserved(r)
	for _, engines := range p.fleet.byOffer(p.cfg.usesOwnKey(r.Header)) {
		failed = p.firstAnswer(engines, func(e *engine) *failure {
			list, f := p.fetch(r, e, "/v1/models", &memory)
			if f != nil {
				return f
			}
			header = list.header
			for _, entry := range gjson.GetBytes(list.body, "data").ForEach {
				if id := entry.Get("id").Str; entry.IsObject() && !slices.Contains(ids, id) {
					ids, entries = append(ids, id), append(entries, entry.Raw)
				}
			}
			return nil
		})
	}
	return header, ids, entries, either(header == nil, failed, nil)
}

// serverInfo describes the first model, for a router in front of the proxy or for SGLang's tools. It passes on only an
// engine's /model_info, because /server_info has all its settings, with its keys.
func (p *Proxy) serverInfo(w http.ResponseWriter, r *http.Request) *failure {
	_, ids, entries, f := p.listModels(r)
	if len(ids) == 0 {
		return cmp.Or(f, p.noInstance())
	}
	info := map[string]any{"served_model_name": ids[0], "dp_size": 1} // nobody can choose a rank through the proxy
	entry := gjson.Parse(entries[0])
	if root := entry.Get("root").Str; root != "" && entry.Get("owned_by").Str == "vllm" { // SGLang repeats the name there
		info["model_path"] = root
	}
	for name, value := range p.modelInfo(r, ids[0]).ForEach {
		if info[name.Str] == nil {
			info[name.Str] = json.RawMessage(value.Raw)
		}
	}
	writeJSON(w, info)
	return nil
}

// modelInfo returns /model_info of an engine with the given model, or nothing if the engine lacks that route, as vLLM does.
func (p *Proxy) modelInfo(r *http.Request, model string) gjson.Result {
	memory := p.bodyAllowance()
	defer memory.release()
	var unfit []*engine
	p.fleet.decide(func(time.Time) { unfit = p.fleet.unfit(model) })
	engines := slices.Concat(p.fleet.byOffer(p.cfg.usesOwnKey(r.Header))...)
	engines = slices.DeleteFunc(engines, func(e *engine) bool { return slices.Contains(unfit, e) })
	var info jsonResponse
	_ = p.firstAnswer(engines, func(e *engine) (f *failure) {
		info, f = p.fetch(r, e, "/model_info", &memory)
		if f != nil && f.status == http.StatusNotFound {
			info, f = p.fetch(r, e, "/get_model_info", &memory)
		}
		return f
	})
	return gjson.ParseBytes(info.body)
}

// models lists the models and adapters, or describes one model.
func (p *Proxy) models(w http.ResponseWriter, r *http.Request) *failure {
	header, ids, entries, f := p.listModels(r)
	if f != nil {
		return f
	}
	answer := jsonResponse{header, []byte(`{"object":"list","data":[` + strings.Join(entries, ",") + "]}")}
	if name := r.PathValue("name"); name != "" {
		i := slices.Index(ids, name)
		if i < 0 {
			return fail(http.StatusNotFound, "model_not_found", "no instance lists this model; GET /v1/models has the names")
		}
		answer.body = []byte(entries[i])
	}
	p.writeObject(w, answer)
	return nil
}

// findResponse returns the engine that has stored a response of the Responses API. It asks all engines instead of remembering the holder,
// so that any of several proxies can find the response. If no engine has the response and one did not answer, it returns that engine's
// failure instead of the others' 404.
func (p *Proxy) findResponse(r *http.Request, id string) (holder *engine, found jsonResponse, failed *failure) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	var mu sync.Mutex
	var asking sync.WaitGroup
	for _, e := range p.fleet.keepers(p.cfg.usesOwnKey(r.Header)) {
		asking.Go(func() {
			memory := p.bodyAllowance()
			defer memory.release()
			var d jsonResponse
			f := p.firstAnswer([]*engine{e}, func(e *engine) (f *failure) {
				d, f = p.fetch(r.WithContext(ctx), e, responsePath(id), &memory)
				return f
			})
			mu.Lock()
			defer mu.Unlock()
			if f == nil {
				holder, found = e, d
				cancel()
			} else if failed == nil || f.culprit != nil {
				failed = f
			}
		})
	}
	asking.Wait()
	switch {
	case holder != nil:
		return holder, found, nil
	case failed == nil:
		failed = p.unserved(r)
	}
	return nil, found, failed
}

func responsePath(id string) string {
	return responsesAPI.path + "/" + strings.ReplaceAll(url.PathEscape(id), ".", "%2E")
}

// keepers returns the engines that may have stored responses. A drained one has them for as long as it runs.
func (f *fleet) keepers(ownKey bool) []*engine {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.engines), func(e *engine) bool {
		closed := e.live.State().Down() || e.live.Faulted() || !e.accepts(ownKey)
		return closed || e.role == policy.Prefill
	})
}
