package transfer

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// methodAge takes keys, and returns an age in nanoseconds. With it, a caller that names memory by
// address can tell a registration from one that has replaced it since its call began.

// age implements engineport.Age.
func (p *Peer) age(ctx context.Context, keys []Key) (time.Duration, error) {
	var request codec.Encoder
	for _, k := range keys {
		request.U64(k.ID)
		request.U64(k.Secret)
	}
	answer, err := p.call(ctx, methodAge, request)
	if errors.As(err, new(*peernet.HandlerError)) { // the peer has no such method
		return math.MaxInt64, nil
	}
	if err != nil {
		return 0, fmt.Errorf("transfer: ask %s about its regions: %w", p.key, err)
	}
	d := codec.Decoder{Rest: answer}
	age := time.Duration(d.U64())
	if !d.Complete() {
		return 0, fmt.Errorf("transfer: %s has sent a malformed age: %w", p.key, ErrProtocol)
	}
	return age, nil
}

// serveAge ignores unknown keys, because their transfers fail anyway.
func (e *Engine) serveAge(_ context.Context, _ peernet.Address, request []byte) ([]byte, error) {
	latest := e.opened
	for d := (codec.Decoder{Rest: request}); len(d.Rest) > 0 && !d.Bad; {
		r := e.regions.find(Key{ID: d.U64(), Secret: d.U64()})
		if r != nil && r.added.After(latest) {
			latest = r.added
		}
	}
	var answer codec.Encoder
	answer.U64(uint64(time.Since(latest)))
	return answer, nil
}
