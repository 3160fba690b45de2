package proxy

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"mime"
	"net"
	"net/http"
	"net/http/httputil"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// realtimePath is the engines' only websocket. The proxy cannot remove internal fields from messages, and these have none.
const realtimePath = "/v1/realtime"

// beforeJSON is what may precede an object in any encoding. U+FFFD stands for all bytes that are not UTF-8.
const beforeJSON = "\x00 \t\r\n\ufffd" + byteOrderMark

// passage is a client's request that goes to one instance as it is, and whose answer the proxy does not read. It is the
// transport of an httputil.ReverseProxy.
type passage struct {
	proxy  *Proxy
	kind   routeKind
	client *http.Request
	body   []byte
	names  modelNames
	holder *engine // it has the stored response that the request is about

	serving *engine // the request counts among this engine's
	status  int
}

// passing returns the handler for a kind of route.
func (p *Proxy) passing(kind routeKind) http.HandlerFunc {
	return p.limited(func(w http.ResponseWriter, r *http.Request) *failure {
		s := &passage{proxy: p, kind: kind, client: r}
		defer s.leave()
		f := s.serve(w)
		if f != nil {
			s.status = f.status
		}
		if r.Method != http.MethodOptions {
			p.metrics.requests.WithLabelValues(strconv.Itoa(s.status)).Inc()
		}
		return f
	})
}

func (s *passage) serve(w http.ResponseWriter) (f *failure) {
	p, r := s.proxy, s.client
	memory := p.bodyAllowance()
	defer memory.release()
	s.body, f = p.readBody(w, r, &memory)
	if f == nil {
		f = s.clean()
	}
	if id := s.responseID(); f == nil && id != "" {
		var found jsonResponse
		s.holder, found, f = p.findResponse(r, id)
		if f == nil && r.Method == http.MethodGet && r.URL.RequestURI() == responsePath(id) {
			s.status = http.StatusOK
			p.writeObject(w, found)
			return nil
		}
	}
	if f != nil {
		return f
	}
	ctx, cancel := context.WithTimeout(r.Context(), p.cfg.Timeout)
	defer cancel()
	defer context.AfterFunc(p.serving, cancel)()
	reverse := httputil.ReverseProxy{
		Rewrite:   func(*httputil.ProxyRequest) {}, // RoundTrip makes a request for each engine that it tries
		Transport: s,
		ErrorLog:  slog.NewLogLogger(p.cfg.Log.Handler(), slog.LevelDebug),
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) {
			f = s.failure(ctx, err)
		},
	}
	reverse.ServeHTTP(w, r.WithContext(ctx))
	return f
}

// failure returns the client's error for one of the reverse proxy.
func (s *passage) failure(ctx context.Context, err error) *failure {
	f, ours := errors.AsType[*failure](err)
	switch {
	case s.proxy.serving.Err() != nil:
		return stopping()
	case ctx.Err() != nil:
		return s.proxy.ended(ctx.Err())
	case ours:
		return f
	}
	return fail(http.StatusBadGateway, "invalid_response", "the connection could not be upgraded")
}

// clean removes the internal fields from the body, and finds the model that the request names.
func (s *passage) clean() *failure {
	model := s.client.URL.Query().Get("model")
	kind, parameters, _ := mime.ParseMediaType(s.client.Header.Get("Content-Type"))
	text, notJSON := standardJSON(s.body)
	switch {
	case len(s.body) == 0:
	case notJSON == nil: // some routes read JSON whatever the content type says
		object := gjson.ParseBytes(text)
		if clean := withoutInternalFields(object, maxNesting+1); clean != object.Raw {
			s.body = []byte(clean)
		}
		s.names = namesOf(cmp.Or(object.Get("model").Str, model), object.Get("lora_path").Str)
		return nil
	case kind == "multipart/form-data":
		body, inForm, err := cleanForm(s.body, parameters["boundary"])
		if err != nil {
			return fail(http.StatusBadRequest, "invalid_body", "the body is not a valid multipart form, or its vllm_xargs is not JSON")
		}
		s.body, model = body, cmp.Or(inForm, model)
	// Python also reads JSON with NaN, or in UTF-16 and UTF-32. There, internal fields would pass unseen.
	case s.kind != namedRoute || bytes.HasPrefix(bytes.TrimLeft(s.body, beforeJSON), []byte("{")):
		return notJSON
	}
	s.names = namesOf(model, "")
	return nil
}

// responseID returns the id of the stored response that the proxy must find for the request, or "".
func (s *passage) responseID() string {
	rest, below := strings.CutPrefix(s.client.URL.Path, responsesAPI.path+"/")
	id, _, hasAction := strings.Cut(rest, "/")
	isAction := s.client.Method == http.MethodPost && !hasAction // as in POST /v1/responses/render
	stored := below && !isAction && s.client.Method != http.MethodOptions
	return either(stored && !s.proxy.cfg.Router, id, "")
}

// RoundTrip sends the request to an instance. It tries another one only if that cannot make the request run twice.
func (s *passage) RoundTrip(out *http.Request) (*http.Response, error) {
	var avoided []*engine
	var last *failure
	for denials := 0; denials < maxDenials; {
		e := s.enter(avoided)
		if e == nil {
			break
		}
		response, f := s.send(out, e)
		if f == nil {
			s.status = response.StatusCode
			return response, nil
		}
		last = f
		if f.denied {
			denials++
			continue
		}
		network, _ := errors.AsType[*net.OpError](f.err)
		unsent := f.culprit != nil && f.err == nil || network != nil && network.Op == "dial"
		safe := out.Method == http.MethodGet || out.Method == http.MethodOptions
		if repeatable := f.culprit != nil && (unsent || safe); !repeatable || out.Context().Err() != nil {
			break
		}
		e.checkSoon()
		avoided = append(avoided, e)
	}
	if last == nil {
		last = s.proxy.unserved(s.client)
	}
	return nil, last
}

// send makes one attempt. A failure without an underlying error means that the engine has not run the request.
func (s *passage) send(out *http.Request, e *engine) (*http.Response, *failure) {
	p, from := s.proxy, s.client.Header
	if s.kind == unguardedRoute && p.cfg.ClientKeys == nil {
		if f := p.fleet.checkGuard(out.Context(), e); f != nil {
			return nil, f
		}
	}
	header := p.engineHeader(e, from, from.Get(requestIDHeader))
	header["Content-Type"] = from["Content-Type"]
	if s.kind == namedRoute { // only there can a body pass unread
		header["Content-Encoding"] = from["Content-Encoding"]
	}
	websocket := strings.EqualFold(out.Header.Get("Upgrade"), "websocket")
	if websocket && (s.kind == namedRoute || out.URL.Path == realtimePath) {
		header["Connection"], header["Upgrade"] = out.Header["Connection"], out.Header["Upgrade"]
	}
	response, err := p.send(out.Context(), "pass", out.Method, e.URL+s.client.URL.RequestURI(), header, s.body)
	if err != nil {
		return nil, readFailure(e, err)
	}
	if response.StatusCode == http.StatusUnauthorized && p.cfg.usesOwnKey(from) {
		defer response.Body.Close()
		return nil, p.engineError(e, from, response, nil)
	}
	return response, nil
}

// enter chooses the instance with the fewest requests, and counts the request as one of them. It returns nil if no
// instance can be used.
func (s *passage) enter(avoided []*engine) *engine {
	s.leave()
	f := s.proxy.fleet
	f.mu.Lock()
	defer f.mu.Unlock()
	now, unfit, ownKey := time.Now(), f.unfit(f.listedName(s.names)), f.cfg.usesOwnKey(s.client.Header)
	worse := func(a, b *engine) bool {
		return cmp.Or(cmp.Compare(a.doubt(now), b.doubt(now)), cmp.Compare(a.requests, b.requests)) > 0
	}
	f.turn++
	for i := range f.engines {
		e := f.engines[(f.turn+i)%len(f.engines)]
		fits := e.answers() && e.role != policy.Prefill && !slices.Contains(unfit, e)
		barred := slices.Contains(avoided, e) || !e.accepts(ownKey)
		usable := either(s.holder != nil, e == s.holder, fits) && !barred
		if usable && (s.serving == nil || worse(s.serving, e)) {
			s.serving = e
		}
	}
	if s.serving != nil {
		s.serving.requests++
	}
	return s.serving
}

func (s *passage) leave() {
	if e := s.serving; e != nil {
		s.proxy.fleet.decide(func(time.Time) { e.requests-- })
		s.serving = nil
	}
}

// doubt orders the engines that answer, from the best to the worst. The caller holds the fleet's lock.
func (e *engine) doubt(now time.Time) int {
	switch {
	case e.live.LooksHung():
		return 3
	case e.paused(), e.live.Unready:
		return 2
	case e.live.Suspect(now, e.whole().Rank), e.live.Full(now):
		return 1
	}
	return 0
}

// guardTime is how long the result of checkGuard holds. No engine restarts that fast.
const guardTime = time.Second

// checkGuard returns an error unless an engine needs no key at all, or needs it on every route. A route that vLLM's key
// does not guard would otherwise let anybody use an engine that was meant to be closed.
func (f *fleet) checkGuard(ctx context.Context, e *engine) *failure {
	began := time.Now()
	if began.Sub(e.guarded.get()) < guardTime {
		return nil
	}
	_, err := f.getWithoutKey(ctx, e.URL+"/v1/models")
	if errors.Is(err, errKey) {
		_, err = f.getWithoutKey(ctx, e.URL+"/invocations")
		if !errors.Is(err, errKey) {
			return fail(http.StatusForbidden, "unguarded_route", "the instances' API key does not guard this route, so it is "+
				"closed; the proxy's operator can open it with --api-key-file or --pass-route")
		}
	} else if err != nil {
		return blame(e, http.StatusBadGateway, "connection_failed", "has not shown whether it needs an API key", nil)
	}
	e.guarded.set(began)
	return nil
}
