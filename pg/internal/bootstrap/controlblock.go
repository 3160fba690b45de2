package bootstrap

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// ShareWords returns the control block that the members of this host share. If none of them has one, the lowest of their ranks creates it.
func ShareWords(ctx context.Context, own *mesh.Mesh, rank int, ms []fault.Member) ([]byte, error) {
	// A member counts as local only if we share its memory, whatever its address says. No other member could pass us the block.
	near := func(m fault.Member) *mesh.Peer {
		if p := own.Peer(mesh.Nonce(m.Nonce)); p != nil && p.Arena() != nil && !p.Dead() {
			return p
		}
		return nil
	}
	for start := time.Now(); ; {
		lowest, waiting := true, time.Since(start) < 2*time.Second
		for _, m := range ms {
			switch p := near(m); {
			case p == nil:
			// That member will pass us its block. If that fails, we create our own after 2 s, and then share no memory with the member.
			case p.HasWords():
				lowest = lowest && !waiting
			default:
				lowest = lowest && m.Slot > rank
			}
		}
		// A member that has the block passes it during the handshake. If we have none by now, no local member has one.
		some, cancel := context.WithTimeout(ctx, time.Millisecond)
		b, err := own.Words(some)
		cancel()
		switch {
		case err == nil:
			// We share memory only with peers that have the same block, so wait until all local peers have one.
			if slices.ContainsFunc(ms, func(m fault.Member) bool { p := near(m); return p != nil && !p.HasWords() }) {
				time.Sleep(100 * time.Microsecond)
				if ctx.Err() == nil {
					continue
				}
				return nil, fmt.Errorf("waiting for all ranks of this host to map its control block: %w", ctx.Err())
			}
			return b, nil
		case ctx.Err() != nil:
			return nil, err
		case lowest:
			_ = own.MakeWords() // fails if a peer's block arrives at the same moment
		}
	}
}
