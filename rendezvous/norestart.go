package rendezvous

import (
	"context"
	"fmt"
)

// A launcher starts a rank again that has failed. One that was started wrongly would fail again and again, so it tells its
// launcher at the rendezvous: under this key, beside what the ranks of the run have there.
func noRestartKey(rank int) string { return fmt.Sprintf("in-vain/%d", rank) }

// InVain says that a rank fails for a reason that stays: to start it again is in vain. st is that of [FromEnv].
func InVain(ctx context.Context, st Store, rank int) error {
	return st.Set(ctx, noRestartKey(rank), []byte("yes"))
}

// NotInVain takes that back: the rank has its place by now.
func NotInVain(ctx context.Context, st Store, rank int) error {
	_, err := st.CompareAndSet(ctx, noRestartKey(rank), []byte("yes"), []byte("no"))
	return err
}

// WasInVain tells a launcher whether a rank has said so since it was asked last. st is all of the rendezvous, and runID what
// the rank was given.
func WasInVain(ctx context.Context, st Store, runID string, rank int) bool {
	st = Prefix(st, Env{RunID: runID}.prefix())
	b, err := st.CompareAndSet(ctx, noRestartKey(rank), []byte("yes"), []byte("told"))
	if err != nil || string(b) != "told" {
		return false
	}
	return st.Set(ctx, noRestartKey(rank), []byte("no")) == nil
}
