package bootstrap

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/rendezvous"
	"github.com/serry-project/serry/witness"
)

// The world's witness (Config.Witness): a register outside of it, which the founder makes and who leaves last removes.
// What it decides is said in package fault.

const (
	registerIn   = 10 * time.Second // the founder waits so long for the witness
	unregisterIn = 2 * time.Second  // a register that is not removed expires
)

// OpenWitness makes that of a world ready to be asked, and does not wait for it.
func OpenWitness(url string, world [16]byte, log *slog.Logger) (witness.Witness, error) {
	x, err := witness.Open(url, fmt.Sprintf("%x", world), log)
	if err != nil {
		return nil, &Mismatch{"SERRY_WITNESS (Config.Witness): " + err.Error()}
	}
	return x, nil
}

// makeRegister makes the register of a world that nobody knows yet. If another founder begins a world meanwhile, in the place
// of over, it returns that one's identity.
func makeRegister(ctx context.Context, x witness.Witness, st rendezvous.Store, over []byte, log *slog.Logger) (other []byte, err error) {
	mctx, cancel := context.WithTimeout(ctx, registerIn)
	defer cancel()
	const waits = "waiting for the witness; a world that has one cannot start without it"
	late := time.AfterFunc(time.Second, func() { log.Warn(waits) }) // who does not answer fails only at the end
	defer late.Stop()
	for {
		e := x.Create(mctx, fault.FirstVote())
		if e == nil {
			return nil, nil
		}
		if err == nil || mctx.Err() == nil {
			err = e // not that there was no time left for another try
		}
		if mctx.Err() == nil && late.Stop() {
			log.Warn(waits, "err", err)
		}
		if b, unread := peek(ctx, st, worldKey); b != nil && !bytes.Equal(b, over) || unread != nil && ctx.Err() == nil {
			return b, unread
		}
		select {
		case <-mctx.Done():
			return nil, fmt.Errorf("cannot start without the witness (SERRY_WITNESS): %w", err)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// RemoveRegister ends the world at its witness.
func RemoveRegister(ctx context.Context, x witness.Witness, log *slog.Logger) {
	ctx, cancel := context.WithTimeout(ctx, unregisterIn)
	defer cancel()
	if err := x.Remove(ctx); err != nil {
		log.Info("the witness keeps its record of this world until it expires", "err", err)
	}
}
