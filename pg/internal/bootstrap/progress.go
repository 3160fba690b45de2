package bootstrap

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/pg/internal/errs"
)

// warnEvery is how often a slow Join logs what it is waiting for.
const warnEvery = 5 * time.Second

// admissionAdvice returns the advice in a joiner's warning, after it has waited for the given time. An outage or a restart of the members
// needs no action. The advice about lost hosts therefore appears only once the members' default wait for a quorum is over, and then once a
// minute.
func admissionAdvice(after time.Duration) string {
	const check = "; check that all members can be reached from here and call Boundary"
	stateless, _ := knob.Stateless.Get()
	if stateless || (after%time.Minute).Truncate(warnEvery) != 40*time.Second {
		return check
	}
	return check + ". If hosts are lost for good or have new addresses, start all ranks with " + newRunID +
		"; with serry run --stateless or --restart-all, a job recovers from that by itself"
}

// Warn regularly logs what this rank is waiting for, until done is called.
func (t *Target) Warn(ctx context.Context, rank int, log *slog.Logger) (done func()) {
	return repeat(ctx, func(ctx context.Context, after time.Duration) {
		details := []any{"after", after}
		if err := t.obstacles.summary(); err != nil {
			details = append(details, "err", errs.Bare(err))
		}
		if !t.Founds {
			log.Warn("waiting to be admitted"+admissionAdvice(after), details...)
		} else if missing := t.absent(ctx, rank); ctx.Err() != nil {
			return
		} else if len(missing) > 1 || missing[0] != rank {
			log.Warn(fmt.Sprintf("waiting for %s to join (%v elapsed)", slots.Ranks(missing), after), "missing_ranks", missing)
		} else {
			log.Warn("all ranks have registered, but are not connected to each other yet; if that lasts, check the firewall and SERRY_SOCKET_IFNAME", details...)
		}
	})
}

// WarnOf regularly logs a message, until done is called. It is for a slow step that comes before this rank registers its address. During
// such a step, the other ranks can only report that this one is missing.
func WarnOf(ctx context.Context, log *slog.Logger, message string) (done func()) {
	return repeat(ctx, func(_ context.Context, after time.Duration) { log.Warn(message, "after", after) })
}

// repeat calls warn at intervals of warnEvery, until done is called.
func repeat(ctx context.Context, warn func(ctx context.Context, after time.Duration)) (done func()) {
	ctx, cancel := context.WithCancel(ctx)
	begin, gone := time.Now(), make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(gone)
		tick := time.NewTicker(warnEvery)
		defer tick.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
			}
			warn(ctx, time.Since(begin).Round(time.Second))
		}
	}()
	return func() { cancel(); <-gone } // wait for the goroutine, because the store must not be used after Join has returned
}

// absent lists the ranks that have not stored an address. If all have, it returns this rank, so that the list is never empty.
func (t *Target) absent(ctx context.Context, rank int) (r []int) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for i := range t.Size {
		if b, err := peek(ctx, t.own, rankKey(i)); err == nil && b == nil {
			r = append(r, i)
		}
	}
	if len(r) == 0 {
		r = []int{rank}
	}
	return r
}
