package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// passLimit is how long a member that has the control block may take to pass it on.
const passLimit = time.Minute

// ShareWords returns the control block that the members of this host share. If none of them has one, the lowest of their ranks
// creates it. While a live member has one, no other is created, since that would split the host for good.
func ShareWords(ctx context.Context, own *mesh.Mesh, rank int, ms []fault.Member) ([]byte, error) {
	// A member counts as local only if we share its memory, whatever its address says. No other member could pass us the block.
	near := func(m fault.Member) *mesh.Peer {
		if p := own.Peer(mesh.Nonce(m.Nonce)); p != nil && p.Arena() != nil && !p.Dead() {
			return p
		}
		return nil
	}
	holds := func(m fault.Member) bool { p := near(m); return p != nil && p.HasWords() }
	lacks := func(m fault.Member) bool { p := near(m); return p != nil && !p.HasWords() }
	for noHolderAt := time.Now(); ; {
		lowest := !slices.ContainsFunc(ms, func(m fault.Member) bool { return m.Slot < rank && lacks(m) })
		holder := slices.IndexFunc(ms, holds) // after lowest, because a member may create the block in between
		if holder < 0 {
			noHolderAt = time.Now()
		}
		some, cancel := context.WithTimeout(ctx, time.Millisecond)
		b, err := own.Words(some)
		cancel()
		switch {
		case err == nil && !slices.ContainsFunc(ms, lacks): // we share memory only with peers that have the same block
			return b, nil
		case err == nil && ctx.Err() != nil:
			return nil, fmt.Errorf("waiting for all ranks of this host to map its control block: %w", ctx.Err())
		case err == nil:
			time.Sleep(100 * time.Microsecond)
		case ctx.Err() != nil, !errors.Is(err, context.DeadlineExceeded):
			return nil, err
		case holder >= 0 && time.Since(noHolderAt) > passLimit:
			return nil, fmt.Errorf("rank %d has not passed this host's control block within %v: see its log, and start this rank again",
				ms[holder].Slot, passLimit)
		case holder < 0 && lowest:
			_ = own.MakeWords() // fails if a peer's block arrives at the same moment
		}
	}
}
