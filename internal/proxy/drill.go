package proxy

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// The protocol of POST /instances/drill, whose body is a request for the path in its parameter route, by default a chat.
const (
	// DrillKeyHeader has a client's API key, because Authorization has the admin token.
	DrillKeyHeader = "X-Serry-Key"
	// DrillNote begins the answer's last line, which has a DrillReport.
	DrillNote = ": drill "
)

const (
	cutAfter   = 5 // events or chunks of tokens
	drillTries = 8 // after so many, a router may give the stream back to its first server
)

var errCut = errors.New("cut by a drill")

// DrillReport says what has become of a drill's stream.
type DrillReport struct {
	From     string   `json:"from,omitempty"`
	Model    string   `json:"model,omitempty"` // equal on instances with equal weights
	Plugin   bool     `json:"plugin"`
	Recorded bool     `json:"recorded"` // the plugin's reports of tokens have arrived
	Cut      bool     `json:"cut"`
	To       string   `json:"to,omitempty"`
	Pause    float64  `json:"pause_s,omitempty"`
	Refusals []string `json:"refusals,omitempty"`
	Error    string   `json:"error,omitempty"`
}

// drill is a request whose connection the proxy cuts, as the death of its instance would. That counts against neither
// the instance nor the request. excludes and note accept a nil drill.
type drill struct {
	DrillReport
	first *engine
	uncut bool // it only shows what the model answers
}

func (p *Proxy) drill(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	d := &drill{uncut: query.Get("cut") == "false"}
	p.fleet.decide(func(time.Time) {
		for _, e := range p.fleet.engines {
			if e.URL == query.Get("url") && e.role != policy.Prefill {
				d.first = e
			}
		}
	})
	if d.first == nil {
		p.writeFailure(w, r, fail(http.StatusNotFound, "unknown_instance", "the parameter url must be one of those in /instances"))
		return
	}
	path := cmp.Or(query.Get("route"), chatPath)
	route := slices.IndexFunc(apis, func(a *api) bool { return a.path == path && a.generates() })
	if route < 0 {
		p.writeFailure(w, r, fail(http.StatusBadRequest, "invalid_parameter", "the parameter route must be one that generates"))
		return
	}
	if p.fleet.onlyEmbeds(r.Context(), d.first) {
		w.WriteHeader(http.StatusNotFound)
		d.Error = "its model does not generate"
		d.report(w)
		return
	}
	key, r := r.Header.Get(DrillKeyHeader), r.Clone(r.Context())
	r.URL.Path, r.URL.RawQuery = path, ""
	r.Header = http.Header{requestIDHeader: {"drill-" + rand.Text()}} // the admin token must not reach an engine
	if key != "" {
		r.Header.Set("Authorization", "Bearer "+key)
	}
	if f := p.serve(apis[route], w, r, d); f != nil {
		d.Error = f.reason()
	}
	d.report(w)
}

// onlyEmbeds reports whether an engine is SGLang with a model for embeddings. A request to generate would crash that.
func (f *fleet) onlyEmbeds(ctx context.Context, e *engine) bool {
	if e.live.Router || !f.isSGLang(e) {
		return false
	}
	info, _ := f.get(ctx, e, "/model_info")
	return gjson.GetBytes(info, "is_generation").Type == gjson.False
}

func (d *drill) report(w http.ResponseWriter) {
	report, _ := json.Marshal(d.DrillReport)
	fmt.Fprintf(w, "\n%s%s\n\n", DrillNote, report)
}

// excludes reports whether the drill's call must not use an engine. The caller holds the fleet's lock.
func (d *drill) excludes(c *call, e *engine) bool {
	switch {
	case d == nil || e.role == policy.Prefill:
		return false
	case !c.answered():
		return e != d.first
	}
	return c.tries > 2*drillTries+len(c.proxy.fleet.engines) || !e.live.Router && d.first.failsWith(e)
}

// watch prepares the cut of the first attempt. It ends a later one that a router has sent to the same server.
func (d *drill) watch(a *attempt) *failure {
	if !a.continues {
		d.From, d.Plugin, d.Cut = a.serverName(), a.answer.Header.Get(resume.Header) != "" || a.offered.plugin && !a.proxy.cfg.Router, false
		a.events.body = &cutter{attempt: a, body: bufio.NewReader(a.events.body)}
	} else if a.server != "" && a.serverName() == d.From && a.tries < drillTries {
		return readFailure(a.decoder.engine, errCut)
	} else if a.server != "" { // after a real failure, the router would not have chosen the first server again
		a.interruptedAt = a.started
	}
	return nil
}

// note records why an instance has not continued the stream.
func (d *drill) note(a *attempt, f *failure) {
	if d == nil || !a.continues || errors.Is(f.err, errCut) {
		return
	}
	text := either(f.culprit == a.decoder.engine, a.serverName(), f.culprit.URL) + ": " + f.reason()
	if !slices.Contains(d.Refusals, text) {
		d.Refusals = append(d.Refusals, text)
	}
}

// reason returns a failure's cause, in the engine's words if there are any.
func (f *failure) reason() string {
	theirs := gjson.GetManyBytes(f.body, "error.message", "message")
	return cmp.Or(string(f.obstacle), theirs[0].Str, theirs[1].Str, f.message)
}

// cutter passes a stream on line by line, and fails after its first tokens.
type cutter struct {
	*attempt
	body *bufio.Reader
	line []byte
}

func (c *cutter) Read(p []byte) (n int, err error) {
	d, events := c.drill, c.events
	if len(c.line) == 0 {
		begun := events.events > 0 || c.wrapped
		due := begun && !events.ending && max(events.events, events.chunks) >= cutAfter
		d.Recorded, d.Cut = events.chunks > 0, due && !d.uncut && len(events.buffer) == 0
		if d.Cut {
			return 0, errCut
		}
		c.line, err = c.body.ReadSlice('\n')
		if state, ok := bytes.CutPrefix(c.line, []byte(resume.StateNote)); ok {
			d.Model = gjson.GetBytes(state, "model").Raw
		}
	}
	n = copy(p, c.line)
	c.line = c.line[n:]
	return n, either(n > 0, nil, err)
}
