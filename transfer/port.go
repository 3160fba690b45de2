package transfer

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rma"
)

func init() {
	engineport.Handle = func(engine any, handler func(context.Context, []byte) ([]byte, error)) {
		engine.(*Engine).channel.Handle(methodPort, func(ctx context.Context, _ peernet.Address, request []byte) ([]byte, error) {
			return handler(ctx, request)
		})
	}
	engineport.Call = func(ctx context.Context, peer any, request []byte, patience time.Duration) ([]byte, error) {
		return peer.(*Peer).callPatiently(ctx, request, patience)
	}
	engineport.Transfer = func(ctx context.Context, peer any, requests []Request, patience engineport.Patience) error {
		o := BatchOptions{Timeout: engineport.MaxTransfer, UnregisteredLocal: true}
		return peer.(*Peer).transfer(ctx, requests, o, patience)
	}
	engineport.Silence = func(peer any, op Op) (time.Duration, bool) { return peer.(*Peer).silence(op) }
	engineport.Age = func(ctx context.Context, peer any, keys []Key) (time.Duration, error) {
		return peer.(*Peer).age(ctx, keys)
	}
}

// callPatiently implements engineport.Call.
func (p *Peer) callPatiently(ctx context.Context, request []byte, patience time.Duration) ([]byte, error) {
	if p.ctx.Err() != nil {
		return nil, context.Cause(p.ctx)
	}
	limited, release := context.WithTimeout(ctx, max(engineport.MaxTransfer, patience))
	defer release()
	ctx, cancel := context.WithCancelCause(limited)
	defer cancel(nil)
	watch := time.AfterFunc(patience, func() {
		defer bug.Caught()
		p.awaitSilence(ctx, patience)
		cancel(ErrTimeout)
	})
	defer watch.Stop()
	answer, err := p.link.CallWithin(ctx, methodPort, request, patience)
	switch {
	case err == nil:
		return answer, nil
	case context.Cause(ctx) == ErrTimeout && limited.Err() == nil:
		return nil, p.note(fmt.Errorf("%w after %v without a byte", ErrTimeout, patience))
	}
	return nil, p.note(classify(ctx, err))
}

// awaitSilence returns when the peer has delivered no byte of an answer or a batch for patience, or when ctx ends.
func (p *Peer) awaitSilence(ctx context.Context, patience time.Duration) {
	for ctx.Err() == nil {
		silence := p.link.SinceAnswer()
		if r, ok := p.remote.(*rma.Remote); ok {
			d, _ := r.Silence(Read)
			silence = min(silence, d)
		}
		if silence >= patience {
			return
		}
		select {
		case <-time.After(patience - silence):
		case <-ctx.Done():
		}
	}
}
