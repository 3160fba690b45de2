package proxy

import (
	"context"
	"errors"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/recovery"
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
		body, err := f.get(ctx, e, path)
		if status, ok := recovery.ParseStatus(body); ok {
			s.faultPath, s.fault = path, status
			return
		}
		if errors.Is(err, errKey) && f.cfg.Recover {
			f.mu.Lock()
			f.warnOnce(e, "--recover-vllm does not apply to an instance, because it refuses the proxy's key; "+keyAdvice)
			f.mu.Unlock()
		}
		if err != nil && !errors.Is(err, errNoRoute) {
			return
		}
	}
	s.noFaultTolerance = s.faultPath == ""
}

// recordFault records the fault tolerance status from a successful health check. It returns what that claims, and why the engine
// must then get no requests. The caller holds the lock.
func (f *fleet) recordFault(e *engine, s *survey) (liveness.Claim, error) {
	e.faultTolerant = s.faultPath != ""
	if !e.faultTolerant {
		return liveness.NoClaim, nil
	}
	switch removed := f.groups.observe(f, e, s); {
	case s.fault.State == recovery.Dead:
		return liveness.SaysDead, errEngine
	case removed:
		return liveness.SaysDead, errRemoved
	case s.fault.State.Paused():
		return liveness.SaysFaulted, errPaused
	}
	return liveness.NoClaim, nil
}
