package metrics

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
)

const (
	scrapeTimeout = 10 * time.Second
	scrapesAtOnce = 4
	readTimeout   = 5 * time.Second
)

// Handler serves /metrics, /healthz and the pages that Handle has added. /healthz answers 200 while this process is a member of its world,
// and otherwise 503 with the reason.
func (e *Exporter) Handler() http.Handler { return e.mux }

// Handle adds a page. Call it before Serve.
func (e *Exporter) Handle(pattern string, h http.Handler) { e.mux.Handle(pattern, h) }

func (e *Exporter) routes() {
	e.mux.Handle("GET /metrics", promhttp.HandlerFor(prometheus.Gatherers{e.reg, e.process}, promhttp.HandlerOpts{
		EnableOpenMetrics: true, Timeout: scrapeTimeout, MaxRequestsInFlight: scrapesAtOnce,
	}))
	e.mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		if why := e.down(); why != "" {
			w.WriteHeader(http.StatusServiceUnavailable)
			_, _ = io.WriteString(w, why+"\n")
			return
		}
		_, _ = io.WriteString(w, "ok\n")
	})
}

// Addr adds offset to the port of addr, so that several processes of a host can share one setting. Port 0, which means any free port, stays
// 0.
func Addr(addr string, offset int) (string, error) {
	host, text, err := net.SplitHostPort(addr)
	if err != nil {
		return "", fmt.Errorf("address %q: want host:port", addr)
	}
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil || offset < 0 || int(port)+offset > 65535 {
		return "", fmt.Errorf("address %q: the port of process %d of the host must be a number up to 65535", addr, offset)
	}
	if port > 0 {
		port += uint64(offset)
	}
	return net.JoinHostPort(host, strconv.FormatUint(port, 10)), nil
}

// Server answers scrapes.
type Server struct {
	http *http.Server
	addr string
	done chan error
}

// Serve listens on addr (host:port; without a host on all interfaces, port 0 takes a free one) and answers until Close.
func (e *Exporter) Serve(addr string) (*Server, error) { return ServeHandler(addr, e.Handler()) }

// ServeHandler is Exporter.Serve for any handler.
func ServeHandler(addr string, h http.Handler) (*Server, error) {
	lc := net.ListenConfig{Control: fork.Control}
	ln, err := lc.Listen(context.Background(), "tcp", addr)
	if err != nil {
		return nil, listenError(addr, err)
	}
	s := &Server{
		http: &http.Server{Handler: h, ReadHeaderTimeout: readTimeout, IdleTimeout: time.Minute},
		addr: ln.Addr().String(), done: make(chan error, 1),
	}
	go func() {
		defer bug.Caught()
		s.done <- s.http.Serve(ln)
	}()
	return s, nil
}

func listenError(addr string, err error) error {
	why := ""
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		why = ": another process has the port: give each process on this host its own, or use port 0"
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		why = ": the address is not one of this host"
	case errors.Is(err, syscall.EACCES):
		why = ": this user may not bind that port: use one above 1023"
	}
	return fmt.Errorf("cannot serve on %q: %w%s", addr, err, why)
}

// Addr returns the address on which the server listens.
func (s *Server) Addr() string { return s.addr }

// Close stops listening, and lets running scrapes finish until ctx ends. It returns the error with which the server had failed earlier, if
// any, or else that of ctx.
func (s *Server) Close(ctx context.Context) error {
	err := s.http.Shutdown(ctx)
	if err != nil {
		_ = s.http.Close()
	}
	if ended := <-s.done; ended != nil && !errors.Is(ended, http.ErrServerClosed) {
		return fmt.Errorf("the server on %s had ended: %w", s.addr, ended)
	}
	return err
}
