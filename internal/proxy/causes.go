package proxy

import (
	"bytes"
	"errors"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// describeFailure translates an attempt's failure for the state machine. One without a culprit stands for an abandoned move.
func (a *attempt) describeFailure(f *failure) failover.Failure {
	if f == nil || f.culprit == nil {
		return failover.Failure{Cause: failover.Abandoned, Targets: []failover.Target{a.decoder.engine.whole()}}
	}
	d := failover.Failure{Cause: a.classify(f), Ran: time.Since(a.started)}
	d.Server = either(d.Cause == failover.Stalled || d.Cause == failover.Lost || f.body != nil && !f.fromRouter(), a.server, "")
	if d.Cause == failover.Broken && a.mayHaveTimedOut(f) {
		d.Cause = failover.Ambiguous
	}
	d.Cramped = f.refusal && f.mentions(resume.LacksRoom)
	d.Returns = a.continuable && f.culprit.role == policy.Plain
	if a.streams() { // neither a long prefill nor the time to notice a death shows that the instance has survived the request
		d.Ran = a.lastEvent.Sub(a.firstEvent)
	}
	if a.stream != nil {
		d.Tokens = a.stream.Tokens()
	}
	reported := !f.refusal && (f.body != nil || errors.Is(f.err, resume.ErrAborted))
	suspects := a.proxy.cfg.Protocol.suspects(f, a.placement)
	d.Rank = suspects[0].accountable().Rank
	for _, r := range suspects {
		// In elastic mode, SGLang continues without a lost rank and ends only that rank's requests, so only the rank is avoided.
		oneRank := reported && r.siblings > 1 && r.engine.sglang.Load()
		d.Targets = append(d.Targets, either(oneRank, r.target(), r.engine.whole()))
	}
	return d
}

// classify returns the cause of a failure that has a culprit.
func (a *attempt) classify(f *failure) failover.Cause {
	network, _ := errors.AsType[*net.OpError](f.err)
	// vLLM opens a stream before its engine sees the request, and it has opened one for a continued request before.
	opensFirst := a.continues && f.culprit == a.decoder.engine && !a.offered.sglang
	inner := gjson.GetBytes(f.body, "error.code").Str // the code of an inner proxy's error
	switch {
	case f.refusal:
		return failover.Refused
	case f.denied:
		return failover.Denied
	case errors.Is(f.err, errSilent):
		return failover.Lost
	case errors.Is(f.err, errUnopened):
		return failover.Unsent
	case errors.Is(f.err, errCut):
		return failover.Drilled
	case crashesIn(f.header) > 0: // the inner proxy has counted them
		return failover.Aborted
	case a.prefiller != nil && f.mentions(resume.MixedVersions):
		return failover.Mismatched
	case bytes.Contains(f.body, []byte("engine has faulted")):
		return either(a.faultTolerant, failover.TurnedAway, failover.Overloaded)
	case errors.Is(f.err, resume.ErrAborted) || inner == stoppingCode:
		return either(a.faultTolerant, failover.Faulted, failover.Aborted)
	case network != nil && network.Op == "dial", opensFirst && a.events == nil && f.err != nil:
		return failover.Unsent
	case a.proxy.cfg.Router && f.fromRouter():
		return routerCause(f, time.Since(a.started), a.course.Stage)
	case f.code == "instance_stalled":
		return failover.Stalled
	case isLoss(f.code) || isLoss(inner) || bytes.Contains(f.body, []byte("EngineCore")):
		return failover.Broken
	// Before its first token, a pair reports a failed KV transfer in the same way.
	case f.internal && (a.answered() || a.prefiller == nil):
		return failover.Errored
	case f.final && f.status != http.StatusServiceUnavailable:
		return failover.Other
	// A router that speaks HTTP/1.0 to its engines, as nginx does, takes a death for the end of the answer.
	case a.legs.committed, a.proxy.cfg.Router && f.code == "invalid_response":
		return failover.Broken
	case f.status == http.StatusServiceUnavailable || f.status == http.StatusTooManyRequests:
		return failover.Overloaded
	}
	return failover.Other
}

func isLoss(code string) bool {
	return code == "connection_failed" || code == "instance_lost" || code == "instance_stalled"
}

// mentions reports whether the engine has given a reason, in a comment or in the body of an error.
func (f *failure) mentions(reason string) bool {
	return strings.Contains(f.message+f.text, reason) || bytes.Contains(f.body, []byte(reason))
}

// rejects reports whether an HTTP status means that the same request would never succeed on the same instance.
func rejects(status int) bool {
	transient := status == http.StatusTooManyRequests || status == http.StatusRequestTimeout
	return 400 <= status && status < statusClientGone && !transient
}
