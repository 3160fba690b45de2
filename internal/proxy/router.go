package proxy

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/url"
	"strings"
	"syscall"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// With Config.Router, each engine of the fleet is a router. This file reads what a router shows of the servers behind it.

// RecordDropped is the obstacle of a stream whose continuation does not pass its router.
const RecordDropped resume.Obstacle = "the router drops or rejects the field " + resume.Field + " on this route"

const noPluginBehind = noPlugin + ", and a router that passes on its headers"

// assumedPlugin stands for the answer to a router's health check. Only each answer shows whether it is true.
var assumedPlugin = http.Header{resume.Header: {resume.Protocol}, resume.NotesHeader: {resume.State}}

// routerDials is how many connections in a row a router must refuse before that counts as a failure.
const routerDials = 20

// dial connects to an engine. A balancer of connections, such as a Kubernetes Service, passes on the refusal of a dead
// engine, and chooses again for the next connection.
func (c *Config) dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	for range either(c.Router, routerDials, 1) {
		conn, err = c.dialer.DialContext(ctx, network, address)
		if !errors.Is(err, syscall.ECONNREFUSED) {
			break
		}
	}
	return conn, err
}

// reach is a router's health check. It only connects, because the router may pass a request to a dead engine.
func (f *fleet) reach(ctx context.Context, address string) error {
	u, err := url.Parse(address)
	if err != nil {
		return err
	}
	conn, err := f.cfg.dial(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), u.Scheme)))
	if err != nil {
		return err
	}
	return conn.Close()
}

// noticeRouter warns once if an instance seems to be a router. header is that of its answer to /health.
func (w *watcher) noticeRouter(ctx context.Context, header http.Header) {
	if w.met {
		return
	}
	w.met = true
	server, _, _ := strings.Cut(strings.ToLower(header.Get("Server")), "/")
	known := server == "nginx" || server == "openresty" || strings.HasSuffix(server, "envoy")
	if server == "" && header.Get(requestIDHeader) != "" { // as with SMG, sglang-router and vllm-router
		workers, _ := w.fleet.get(ctx, w.engine, "/workers")
		known = gjson.GetBytes(workers, "workers").IsArray()
	}
	if known {
		w.log.Warn("the instance seems to be a router; if it has several engines, name it with --router, " +
			"or one engine's failure can end the streams of all")
	}
}

// fromRouter reports whether an error is the router's own. SMG ends a broken stream with such an event.
func (f *failure) fromRouter() bool {
	if f.header != nil {
		return f.header.Get(resume.Header) == ""
	}
	return gjson.GetBytes(f.body, "error.type").Str == "stream_error"
}

// connectTime is the time within which routers report a refused connection, after their own retries.
const connectTime = 2 * time.Second

// routerCause classifies a router's own error. Most routers give the same one for an engine that was dead before, for
// one that has died with the request, and for their own timeout.
func routerCause(f *failure, took time.Duration, stage failover.Stage) failover.Cause {
	unavailable := f.status == http.StatusServiceUnavailable && !f.mentions("reset before headers") // Envoy's words
	// Once the client's stream has begun, the client does not retry, so the proxy must go on looking for an engine.
	seeks := stage > failover.Unanswered && took < connectTime
	switch {
	case f.header == nil || f.mentions("connection termination"):
		return failover.Broken
	case unavailable || f.status < http.StatusInternalServerError:
		return failover.Overloaded
	case seeks || f.mentions("connection_failed") || f.mentions("reset reason"):
		return failover.Unrouted
	}
	return failover.Ambiguous
}

// mayHaveTimedOut reports whether a router may have cut the attempt's stream for being silent. Heartbeats prevent that.
func (a *attempt) mayHaveTimedOut(f *failure) bool {
	cut := a.events != nil && !a.events.beats.begun && (f.body == nil || f.fromRouter())
	return a.proxy.cfg.Router && cut && a.silence > maxHeartbeat+maxHeartbeat/4
}

// lacksRecord reports whether a router has rejected a continuation for its record, or the plugin for the lack of one.
func (f *failure) lacksRecord() bool { return f.refusal && f.fromRouter() && f.mentions(resume.Field) }

// finishes returns how many choices an event ends. Generated text cannot match, because its quotes would be escaped.
func finishes(event []byte) (n int) {
	for {
		_, rest, found := bytes.Cut(event, []byte(`"finish_reason":`))
		if !found {
			return n
		}
		event = bytes.TrimLeft(rest, " ")
		if !bytes.HasPrefix(event, []byte("null")) {
			n++
		}
	}
}

// endsEarly reports whether [DONE] has come before the end of all choices. A router may add it to a broken stream.
func (a *attempt) endsEarly() bool {
	watched := a.proxy.cfg.Router && a.stream.Obstacle() == ""
	if a.api.last != nil {
		return watched && !a.events.last
	}
	return watched && a.finishes < a.request.choices*max(a.request.batch, 1)
}

// serverName returns the name of the attempt's decoder. Behind a router, that is the address which the plugin has told.
func (a *attempt) serverName() string {
	address, _, _ := strings.Cut(a.server, " ")
	return cmp.Or(address, a.decoder.instance.Name)
}
