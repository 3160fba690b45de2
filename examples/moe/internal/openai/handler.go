package openai

import (
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/model/tokenizer"
)

const (
	// clientTimeout bounds each wait for a client: for its headers, for its body, and for it to accept a write.
	clientTimeout = 30 * time.Second

	// keepAlive is the interval between empty lines in a stream, which keep proxies from closing the connection of a queued request.
	keepAlive = 15 * time.Second

	// statusClientGone is nginx's status for a request that its client abandoned. It appears in metrics only.
	statusClientGone = 499
)

// handler serves all routes of the API for one engine and model. Its fields do not change while it serves.
type handler struct {
	engine  Engine
	tok     *tokenizer.Tokenizer
	model   Model
	metrics *metrics
	started time.Time
	timeout time.Duration
}

// NewHandler returns the handler of all routes.
func NewHandler(engine Engine, tok *tokenizer.Tokenizer, model Model) http.Handler {
	return &handler{engine: engine, tok: tok, model: model, metrics: newMetrics(engine), started: time.Now(), timeout: clientTimeout}
}

// NewServer returns a server for a handler, with the deadlines that a handler cannot set itself. It has no limit on a
// whole response, because a stream may run for hours.
func NewServer(h http.Handler) *http.Server {
	return &http.Server{Handler: h, ReadHeaderTimeout: clientTimeout, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 64 << 10}
}

// Unavailable returns a handler that answers every request with 503 and the reason, for a server that has no engine yet.
func Unavailable(reason string) http.Handler {
	refuse := func(*conn) error { return newError(http.StatusServiceUnavailable, "unavailable", "", "%s", reason) }
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := &conn{w: w, r: r, control: http.NewResponseController(w), timeout: clientTimeout}
		err := route{method: r.Method, serve: refuse}.dispatch(c)
		_ = c.writeError(asAPIError(err)) // if the write fails, the client is gone
	})
}

// route is the HTTP method and the function of one path. serve is nil for an unknown path.
type route struct {
	name   string // the label in metrics
	method string // "" for an unknown route
	serve  func(*conn) error
}

func (h *handler) route(path string) route {
	path = strings.TrimSuffix(path, "/")
	switch path {
	case "/v1/chat/completions":
		return route{path, http.MethodPost, func(c *conn) error { return h.complete(c, true) }}
	case "/v1/completions":
		return route{path, http.MethodPost, func(c *conn) error { return h.complete(c, false) }}
	case "/v1/models":
		return route{path, http.MethodGet, h.listModels}
	case "/health":
		return route{path, http.MethodGet, h.health}
	case "/metrics":
		return route{path, http.MethodGet, h.metrics.serve}
	}
	if name, ok := strings.CutPrefix(path, "/v1/models/"); ok {
		return route{"/v1/models", http.MethodGet, func(c *conn) error { return h.getModel(c, name) }}
	}
	return route{name: "unknown"}
}

func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	c := &conn{w: w, r: r, control: http.NewResponseController(w), timeout: h.timeout}
	rt := h.route(r.URL.Path)
	status := http.StatusOK
	if err := rt.dispatch(c); errors.Is(err, errClientGone) {
		status = statusClientGone
	} else if err != nil {
		e := asAPIError(err)
		status = e.status
		_ = c.writeError(e) // if the write fails, the client is gone
	}
	h.metrics.requests.WithLabelValues(rt.name, strconv.Itoa(status)).Inc()
}

func (rt route) dispatch(c *conn) (err error) {
	// The body is read on every route, because net/http would otherwise wait for it without a deadline.
	if c.body, err = c.readBody(); err != nil {
		c.w.Header().Set("Connection", "close")
		return err
	}
	switch method := c.r.Method; {
	case rt.serve == nil:
		return newError(http.StatusNotFound, "unknown_url", "",
			"unknown route %s %s; this server has /v1/chat/completions, /v1/completions, /v1/models, /health and /metrics",
			excerpt(method), excerpt(c.r.URL.Path))
	case method != rt.method && (method != http.MethodHead || rt.method != http.MethodGet):
		c.w.Header().Set("Allow", rt.method)
		return newError(http.StatusMethodNotAllowed, "method_not_allowed", "", "%s takes %s, not %s", rt.name, rt.method, excerpt(method))
	}
	return rt.serve(c)
}

func (h *handler) complete(c *conn, chat bool) error {
	req, err := decodeRequest(c.body, chat)
	if err != nil {
		return err
	}
	c.body = nil // free the body, since the request may be queued for a long time
	choices, promptTokens, err := req.plan(h.tok, h.model)
	if err != nil {
		return err
	}
	g, err := h.generate(c.r.Context(), choices, req.stop)
	if err != nil {
		return err
	}
	defer g.close()
	resp := newResponse(req, h.model.Name, len(choices), promptTokens)
	if req.stream {
		return stream(c, g, resp)
	}
	if err := collect(c, g, resp, func(delta) error { return nil }); err != nil {
		return err
	}
	return c.writeJSON(http.StatusOK, resp.final())
}

// collect adds deltas to resp, and calls added after each, until all choices have finished.
func collect(c *conn, g *generation, resp *response, added func(delta) error) (err error) {
	ticker := time.NewTicker(keepAlive)
	defer ticker.Stop()
	ctx := c.r.Context()
	for resp.open > 0 && err == nil {
		select {
		case d := <-g.deltas:
			if err = d.err; err == nil {
				resp.add(d)
				err = added(d)
			}
		case <-ticker.C:
			if c.streaming {
				err = c.write([]byte("\n"))
			}
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	if err != nil && ctx.Err() != nil {
		// The client is probably gone. If the server's base context has ended instead, the client still gets an error.
		_ = c.writeError(newError(http.StatusServiceUnavailable, "cancelled", "", "the request was cancelled: the connection or the server is closing"))
		return errClientGone
	}
	return err
}

func stream(c *conn, g *generation, resp *response) error {
	if err := c.startStream(); err != nil {
		return err
	}
	if resp.req.chat {
		for i := range resp.outputs {
			if err := c.writeEvent(resp.chunk(choice{Index: i, Delta: &message{Role: "assistant"}})); err != nil {
				return err
			}
		}
	}
	err := collect(c, g, resp, func(d delta) error {
		if d.text == "" && d.token.Finish == "" && !resp.req.trace {
			return nil
		}
		return c.writeEvent(resp.chunk(resp.take(d.index)))
	})
	if err == nil && resp.req.includeUsage {
		err = c.writeEvent(resp.final())
	}
	if err != nil {
		return err
	}
	return c.endStream()
}
