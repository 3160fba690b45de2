package proxy

import (
	"bytes"
	"errors"
	"net"
	"net/http"
	"time"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// A request that crashes its engine would be retried on one instance after another, and kill them all. The proxy cannot know why an
// instance died. It counts a death against a request if the death was unannounced, and came soon after the instance got the request.

const crashingCode = "request_crashes_instances"

// crashed reports whether the failure of an attempt counts against its request.
func (a *attempt) crashed(f *failure) bool {
	if f == nil || f.culprit == nil || f.refusal || rejectedAsPaused(f) || a.proxy.fleet.leaving(f.culprit) {
		return false
	}
	if a.faulted(f) && !a.newFault() || !a.faulted(f) && !died(f, a.committed) {
		return false
	}
	if a.continues && f.culprit == a.decoder.engine && a.events == nil && f.err != nil && !a.offered.sglang {
		// The network is at fault. vLLM opens a stream before its engine sees the request, and it has opened one for this request before.
		return false
	}
	// Count only the time in which events arrived. Neither a long prefill nor the time taken to notice the death shows that the instance
	// survived the request.
	if a.request.stream {
		return a.lastEvent.Sub(a.firstEvent) < a.proxy.cfg.CrashWindow
	}
	return time.Since(a.started) < a.proxy.cfg.CrashWindow
}

// died reports whether a failure looks like the death of an instance that had received the request. streamed is true if the instance had
// already sent events.
func died(f *failure, streamed bool) bool {
	if dial, ok := errors.AsType[*net.OpError](f.err); ok && dial.Op == "dial" || errors.Is(f.err, resume.ErrAborted) {
		return false
	}
	return streamed || f.code == "connection_failed" || f.code == "instance_lost" || bytes.Contains(f.body, []byte("EngineCore"))
}

// crashesInstances reports whether Config.MaxCrashes crashes have been counted against the call.
func (c *call) crashesInstances() bool {
	return c.crashes > 0 && c.proxy.cfg.MaxCrashes > 0 && c.crashes >= c.proxy.cfg.MaxCrashes
}

func crashing(times int, last *failure) *failure {
	f := fail(http.StatusInternalServerError, crashingCode,
		"%d times, an instance has died or closed the connection soon after it got this request, which may be the cause and is not sent again", times)
	f.detail = last.Error() + "; --max-crashes sets the limit"
	return f
}
