package bootstrap

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// ShareWords gets the shared words of this host: those that it has, or new ones made by the lowest of the ranks that need some.
func ShareWords(ctx context.Context, own *mesh.Mesh, rank int, ms []fault.Member) ([]byte, error) {
	// Of this host are those whose memory we share, whatever their addresses say: others would wait for words in vain.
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
			case p.HasWords(): // It passes them on. If that fails, some of our own do: then we share no memory with it.
				lowest = lowest && !waiting
			default:
				lowest = lowest && m.Slot > rank
			}
		}
		// Who has words has passed them on in the handshake: if there are none now, nobody has any.
		some, cancel := context.WithTimeout(ctx, time.Millisecond)
		b, err := own.Words(some)
		cancel()
		switch {
		case err == nil:
			// What the others have decides with whom we share memory, so it must not change any more.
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
			_ = own.MakeWords() // fails if some come at the same moment
		}
	}
}
