package launch_test

import (
	"context"
	"errors"
	"syscall"

	"github.com/serry-project/serry/internal/cluster/launch"
)

// runAll starts all ranks, waits until all have ended, and closes. When ctx ends, the ranks get SIGTERM as by Launcher.Stop.
func runAll(ctx context.Context, cfg launch.Config) error {
	l, err := launch.New(ctx, cfg)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { l.Stop(syscall.SIGTERM) })()
	err = l.StartAll()
	if waitErr := l.Wait(); err == nil {
		err = waitErr
	}
	_ = l.Linger(ctx) // ends with ctx
	return errors.Join(err, l.Close())
}
