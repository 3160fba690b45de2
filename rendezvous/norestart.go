package rendezvous

import (
	"context"
	"fmt"
)

// noRestartKey is the key with which a rank asks its launcher not to restart it. A launcher restarts failed ranks, but a misconfigured
// rank would fail every time. The key lies under the prefix of the run.
func noRestartKey(rank int) string { return fmt.Sprintf("in-vain/%d", rank) }

// InVain records that restarting rank would be useless, because the cause of its failure is permanent. st is the store from [FromEnv].
func InVain(ctx context.Context, st Store, rank int) error {
	return st.Set(ctx, noRestartKey(rank), []byte("yes"))
}

// NotInVain withdraws an earlier [InVain], once the rank has joined.
func NotInVain(ctx context.Context, st Store, rank int) error {
	_, err := st.CompareAndSet(ctx, noRestartKey(rank), []byte("yes"), []byte("no"))
	return err
}

// WasInVain reports whether [InVain] is recorded for rank, and clears the record. It is for launchers: st is the store without any prefix,
// and runID is the run ID that the rank was given.
func WasInVain(ctx context.Context, st Store, runID string, rank int) bool {
	st = Prefix(st, Env{RunID: runID}.prefix())
	b, err := st.CompareAndSet(ctx, noRestartKey(rank), []byte("yes"), []byte("told"))
	if err != nil || string(b) != "told" {
		return false
	}
	return st.Set(ctx, noRestartKey(rank), []byte("no")) == nil
}
