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

// The witness (Config.Witness) is a register outside of the world. The first founder creates it, and the last member to leave removes it.
// Package fault explains how it breaks ties.

const (
	witnessCreateTimeout = 10 * time.Second // how long the founder waits for the witness
	witnessRemoveTimeout = 2 * time.Second  // how long the last member tries to remove the register; one that is left behind expires by itself
)

// OpenWitness returns a client for a world's witness. It does not wait for a connection.
func OpenWitness(url string, world [16]byte, log *slog.Logger) (witness.Witness, error) {
	x, err := witness.Open(url, fmt.Sprintf("%x", world), log)
	if err != nil {
		return nil, &Mismatch{"SERRY_WITNESS (Config.Witness): " + err.Error()}
	}
	return x, nil
}

// makeRegister creates the witness's register for a world that has not been proposed yet. If another founder replaces the ended world over
// with its own meanwhile, makeRegister returns that world's identity.
func makeRegister(ctx context.Context, x witness.Witness, st rendezvous.Store, over []byte, log *slog.Logger) (other []byte, err error) {
	mctx, cancel := context.WithTimeout(ctx, witnessCreateTimeout)
	defer cancel()
	const waits = "waiting for the witness; a world that has one cannot start without it"
	// warn early, because a witness that does not answer causes no error until the timeout
	late := time.AfterFunc(time.Second, func() { log.Warn(waits) })
	defer late.Stop()
	for {
		e := x.Create(mctx, fault.FirstVote())
		if e == nil {
			return nil, nil
		}
		if err == nil || mctx.Err() == nil {
			err = e // keep the last real error, rather than the timeout of the final attempt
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

// RemoveRegister removes a world's register from its witness.
func RemoveRegister(ctx context.Context, x witness.Witness, log *slog.Logger) {
	ctx, cancel := context.WithTimeout(ctx, witnessRemoveTimeout)
	defer cancel()
	if err := x.Remove(ctx); err != nil {
		log.Info("the witness keeps its record of this world until it expires", "err", err)
	}
}
