package bootstrap

import (
	"context"
	"fmt"
	"time"
)

// Two jobs of a scheduler meet at one rendezvous by accident if they use the same port, as the tasks of a job array easily do. A world
// therefore records the job of its proposer, and the ranks of another job stay out of it. The job is not part of the keys, because a
// replacement that runs as a job of its own must still find the world.

// checkJob keeps this process out of a world that its scheduler's variables do not fit. If the world is running and belongs to another
// job, it sets t.Foreign, since that world's members may all be gone. It never returns a *Mismatch, which would close the other job's
// world too.
func (f *Finder) checkJob(ctx context.Context, t *Target) error {
	task, theirs := f.cfg.Task, t.Terms.Job
	if f.cfg.Rejoin && task.Variable != "" && task.Tasks < t.Size {
		return fmt.Errorf("%s makes this process rank %d of %d, but the world has %d ranks: set RANK to the rank that it replaces, and WORLD_SIZE=%[4]d",
			task.Variable, f.cfg.Rank, task.Tasks, t.Size)
	}
	if !areDifferentJobs(task.Job, theirs) || t.own == nil {
		return nil
	}
	foreign := fmt.Errorf("this rank belongs to %s, but the world at its rendezvous to %s: give each job its own MASTER_PORT or run id "+
		"(TORCHELASTIC_RUN_ID; serry run: --run-id)", task.Job, theirs)
	refusedKey := "refused/" + task.Job
	if f.cfg.Rejoin { // it is a replacement, unless it is only the restart of a rank that was refused
		refused, err := peek(ctx, t.own, refusedKey)
		if refused != nil {
			return foreign
		}
		return err
	}
	if err := t.own.Set(ctx, refusedKey, []byte("yes")); err != nil {
		return err
	}
	if !t.Founds {
		t.Foreign = foreign
		return nil
	}
	for begin := time.Now(); time.Since(begin) < goneFor; { // the proposer may not have stored its address yet
		if anyMemberAnswers(ctx, f.store, &t.Identity) {
			return foreign
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(100 * time.Millisecond):
		}
	}
	return &Restart{Why: theirs + " ended before its world started", Over: t.encode()}
}

func areDifferentJobs(a, b string) bool { return a != "" && b != "" && a != b }
