package mesh

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
)

// Connect links this process to the one at addr, or returns the existing peer. It retries until ctx ends, or for 10 seconds if ctx has no
// deadline. It fails early if the peer refuses, or if nothing listens at the address.
func (m *Mesh) Connect(ctx context.Context, addr []byte) (*Peer, error) {
	a, err := ParseAddr(addr)
	if err != nil {
		return nil, err
	}
	if a.Nonce == m.nonce {
		return nil, errors.New("mesh: a process cannot connect to itself")
	}
	ctx, cancel := m.connectContext(ctx)
	defer cancel()
	var last error
	for wait := 10 * time.Millisecond; ; wait = min(2*wait, 500*time.Millisecond) {
		p, mine, changed, err := m.beginDial(a.Nonce)
		if err != nil {
			return nil, err
		}
		if p != nil {
			select {
			case <-p.linked:
				return p, nil
			case <-changed:
				continue
			case <-ctx.Done():
				return nil, m.connectError(ctx, a, last)
			}
		}
		if mine {
			d := m.awaitDial(ctx, a)
			p, changed, err = d.peer, d.changed, d.err
			if err == nil {
				select {
				case <-p.linked:
					return p, nil
				case <-ctx.Done():
					return nil, m.connectError(ctx, a, last)
				}
			}
			if isPermanent(err) {
				return nil, fmt.Errorf("mesh: connect to %s: %w", describe(a), err)
			}
			if ctx.Err() == nil || last == nil { // keep an earlier attempt's error, which is more useful than the timeout
				last = err
			}
		}
		select {
		case <-changed:
		case <-time.After(wait):
		case <-ctx.Done():
			return nil, m.connectError(ctx, a, last)
		}
	}
}

// dialResult is the result of a dial, and the channel that endDial has returned for it.
type dialResult struct {
	peer    *Peer
	changed <-chan struct{}
	err     error
}

var errSlowHandshake = fmt.Errorf("it accepts connections, but has not answered yet: %w", os.ErrDeadlineExceeded)

// awaitDial runs the dial that beginDial has reserved. If ctx ends during the handshake, awaitDial returns while the
// handshake goes on, and the next Connect waits for that one.
func (m *Mesh) awaitDial(ctx context.Context, a *Address) dialResult {
	result, accepted := make(chan dialResult, 1), make(chan struct{})
	go func() {
		defer bug.Caught()
		defer m.wg.Done()
		p, err := m.dial(ctx, a, sync.OnceFunc(func() { close(accepted) }))
		result <- dialResult{p, m.endDial(a.Nonce), err}
	}()
	select {
	case d := <-result:
		return d
	case <-accepted:
	}
	select {
	case d := <-result:
		return d
	case <-ctx.Done():
		return dialResult{err: errSlowHandshake}
	}
}

// Await waits until the process with the address has connected to this one.
func (m *Mesh) Await(ctx context.Context, addr []byte) (*Peer, error) {
	a, err := ParseAddr(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := m.connectContext(ctx)
	defer cancel()
	for {
		m.mu.Lock()
		p, changed := m.peers[a.Nonce], m.changed
		m.mu.Unlock()
		var linked chan struct{}
		if p != nil {
			linked = p.linked
		}
		select {
		case <-linked:
			return p, nil
		case <-changed:
		case <-ctx.Done():
			return nil, m.connectError(ctx, a, nil)
		}
	}
}

// connectContext returns a context that also ends with Close, and has a default deadline.
func (m *Mesh) connectContext(ctx context.Context) (context.Context, context.CancelFunc) {
	cancel := context.CancelFunc(func() {})
	if _, ok := ctx.Deadline(); !ok {
		ctx, cancel = context.WithTimeout(ctx, 10*time.Second)
	}
	ctx, cancel2 := context.WithCancelCause(ctx)
	stop := context.AfterFunc(m.ctx, func() { cancel2(errClosed) })
	return ctx, func() { stop(); cancel2(nil); cancel() }
}

func (m *Mesh) connectError(ctx context.Context, a *Address, last error) error {
	if last != nil {
		return fmt.Errorf("mesh: connect to %s: %w (last: %w)", describe(a), context.Cause(ctx), last)
	}
	return fmt.Errorf("mesh: waiting for %s: %w", describe(a), context.Cause(ctx))
}

// describe returns the name and address of a process, for error messages.
func describe(a *Address) string {
	if len(a.TCP) == 0 {
		return a.Name
	}
	return a.Name + " at " + a.TCP[0]
}

// ErrDead is wrapped by the error of Connect for a process that was linked and is known to be dead.
var ErrDead = errors.New("mesh: the process is dead")

// isPermanent reports whether another attempt to connect would be useless: the peer has refused, or no longer listens.
func isPermanent(err error) bool {
	var r *RefusedError
	return errors.As(err, &r) || errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, device.ErrLost)
}

// beginDial returns the peer with nonce n if it exists already. Otherwise it reserves the right to dial that process, unless another
// goroutine is dialling it. mine reports that the caller has the reservation, and must then call endDial and wg.Done.
func (m *Mesh) beginDial(n Nonce) (p *Peer, mine bool, changed <-chan struct{}, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.closed:
		return nil, false, nil, errClosed
	case !m.started:
		return nil, false, nil, errors.New("mesh: connect before Start")
	}
	if p := m.peers[n]; p != nil {
		if p.ended.Load() {
			return nil, false, nil, fmt.Errorf("%w: %s", ErrDead, p.name)
		}
		return p, false, m.changed, nil
	}
	if _, ok := m.dialing[n]; ok {
		return nil, false, m.changed, nil
	}
	m.dialing[n] = time.Now()
	m.wg.Add(1) // Close waits for the dial
	return nil, true, m.changed, nil
}

// endDial releases the reservation of a dial. It returns a channel that is closed when the set of peers changes, or is already closed if
// the peer exists now.
func (m *Mesh) endDial(n Nonce) (changed <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.dialing, n)
	before := m.changed
	m.notifyChanged()
	if m.peers[n] != nil {
		return before
	}
	return m.changed
}
