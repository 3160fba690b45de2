package sim

import (
	"context"
	"fmt"
	"log/slog"
	"strings"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
)

// tracef adds a line to the trace, if tracing is on.
func (w *World) tracef(f string, a ...any) {
	if w.trace != nil {
		fmt.Fprintf(w.trace, "%12v  "+f+"\n", append([]any{w.now}, a...)...)
	}
}

// traceMessage adds a message of the membership protocol to the trace.
func (w *World) traceMessage(x *peer, f *device.Frame) {
	if w.trace == nil || f.Kind != wire.KindControl || f.Total != 0 {
		return
	}
	if m, err := fault.ParseMsg(f.Payload); err == nil {
		w.tracef("%v to %v: %s%+v", x.p, x.to, strings.TrimPrefix(fmt.Sprintf("%T", m), "fault."), m)
	}
}

// Trace returns the trace, which is empty without Options.Trace.
func (w *World) Trace() string {
	if w.trace == nil {
		return ""
	}
	return w.trace.String()
}

// logger returns a logger that writes a process's log into the trace, or nil if tracing is off.
func (w *World) logger(p *proc) *slog.Logger {
	if w.trace == nil {
		return nil
	}
	return slog.New(&tracer{p: p})
}

// tracer is the slog.Handler behind logger.
type tracer struct {
	p *proc
}

func (t *tracer) Enabled(context.Context, slog.Level) bool { return true }
func (t *tracer) WithAttrs([]slog.Attr) slog.Handler       { return t }
func (t *tracer) WithGroup(string) slog.Handler            { return t }

func (t *tracer) Handle(_ context.Context, r slog.Record) error {
	var b strings.Builder
	r.Attrs(func(a slog.Attr) bool {
		fmt.Fprintf(&b, " %s=%v", a.Key, a.Value)
		return true
	})
	t.p.w.tracef("%v: %s%s", t.p, r.Message, b.String())
	return nil
}
