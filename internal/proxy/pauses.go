package proxy

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/recovery"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// With --enable-fault-tolerance, vLLM pauses all ranks of a group after a fault, until a controller tells them to continue. A paused rank
// passes its health checks, but rejects new requests. Its running requests are aborted or kept, depending on its policy.

var (
	errPaused  = errors.New("vLLM has paused it after a fault, and waits for retry or scale_down; --recover-vllm sends those")
	errEngine  = errors.New("vLLM's fault tolerance reports that its engine is dead")
	errRemoved = errors.New("scale_down has removed it from its group; it returns when the whole group is restarted")
)

// readFault asks a vLLM instance for the status of its fault tolerance. An instance that lacks the routes is asked only once.
func (s *survey) readFault(ctx context.Context, f *fleet, e *engine) {
	paths := []string{s.faultPath}
	if s.faultPath == "" {
		paths = []string{recovery.StatusPath, recovery.OldStatusPath}
	}
	for _, path := range paths {
		body, err := f.get(ctx, e.URL+path, true)
		if status, ok := recovery.ParseStatus(body); ok {
			s.faultPath, s.fault = path, status
			return
		}
		if errors.Is(err, errKey) && f.cfg.Recover {
			f.mu.Lock()
			f.warnOnce(e, "--recover-vllm does not apply to an instance, because it refuses the proxy's key; give that with --engine-key-file")
			f.mu.Unlock()
		}
		if err != nil && !errors.Is(err, errNoRoute) {
			return
		}
	}
	s.noFaultTolerance = s.faultPath == ""
}

// recordFault records the fault tolerance status from a successful health check. It returns why the engine must get no requests, or nil.
// The caller holds the lock.
func (f *fleet) recordFault(e *engine, s *survey) error {
	e.faultTolerant = s.faultPath != ""
	if !e.faultTolerant {
		return nil
	}
	switch removed := f.groups.observe(f, e, s); {
	case s.fault.State == recovery.Dead:
		return errEngine
	case removed:
		return errRemoved
	case s.fault.State.Paused():
		return errPaused
	}
	if e.problem == errPaused {
		f.recovered, e.strikes, e.suspectUntil = time.Now(), 0, time.Time{}
	}
	return nil
}

// holds reports whether a call that finds no instance should wait, because one that could serve it is paused.
func (f *fleet) holds(c *call) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.ContainsFunc(f.engines, func(e *engine) bool { return e.paused() && !slices.Contains(f.excluded(c), e) })
}

// anyPaused reports whether an engine is paused, in which case a request that finds no instance may wait for it.
func (f *fleet) anyPaused() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.ContainsFunc(f.engines, (*engine).paused)
}

func (e *engine) paused() bool { return e.problem == errPaused && e.drain == serving }

// faulted reports whether an attempt failed because vLLM paused its engine, which then aborted or rejected the request.
func (a *attempt) faulted(f *failure) bool {
	return a.faultTolerant && f != nil && f.culprit != nil && (errors.Is(f.err, resume.ErrAborted) || rejectedAsPaused(f))
}

func rejectedAsPaused(f *failure) bool { return bytes.Contains(f.body, []byte("engine has faulted")) }

// newFault reports whether the fault that has just aborted the call differs from the previous one. A single fault reaches the ranks of a
// group one after another, and may abort the same call on each of them.
func (c *call) newFault() bool {
	f := c.proxy.fleet
	f.mu.Lock()
	defer f.mu.Unlock()
	isNew := c.lastFault.IsZero() || f.recovered.After(c.lastFault)
	c.lastFault = time.Now()
	return isNew
}
