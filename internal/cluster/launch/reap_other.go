//go:build !linux

package launch

import (
	"os/exec"
	"syscall"
)

// reap waits for r's process to exit, and then kills its children. By then its pid is free, and could in principle belong to another
// process group. Only the Linux version avoids that race.
func (l *Launcher) reap(r *rank, cmd *exec.Cmd) error {
	err := cmd.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	r.signalGroup(syscall.SIGKILL)
	r.state = ending
	return err
}
