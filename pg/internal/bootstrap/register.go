package bootstrap

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"

	"github.com/serry-project/serry/rendezvous"
)

// Register stores a world and the address of one of its members at the rendezvous, which may have lost both in a restart.
func Register(ctx context.Context, store rendezvous.Store, id *Identity, rank int, addr []byte, log *slog.Logger) error {
	st := rendezvous.Prefix(store, "serry/"+id.name)
	me, own := id.encode(), id.in(st)
	if _, err := own.CompareAndSet(ctx, foundedKey, nil, []byte(runsMark)); err != nil {
		return err
	}
	if err := own.Set(ctx, rankKey(rank), addr); err != nil {
		return err
	}
	for old := []byte(nil); ; {
		b, err := st.CompareAndSet(ctx, worldKey, old, me)
		if err != nil || bytes.Equal(b, me) {
			return err
		}
		old = b
		if b == nil {
			continue // the rendezvous has just restarted
		}
		var other Identity
		if err := other.decodeStored(b); err != nil {
			return err
		}
		how, err := other.in(st).CompareAndSet(ctx, foundedKey, nil, []byte(closedMark))
		if err != nil {
			return err
		}
		if closedError(how) == nil {
			log.Warn("another world has started at this rendezvous; new ranks will join that one instead of this one", "this", fmt.Sprintf("%x", id.World[:4]), "other", fmt.Sprintf("%x", other.World[:4]))
			return nil
		}
	}
}

// Publish stores the address of a rank that has been admitted, if there is a Store.
func (t *Target) Publish(ctx context.Context, rank int, addr []byte) error {
	if t.own == nil {
		return nil
	}
	return t.own.Set(ctx, rankKey(rank), addr)
}
