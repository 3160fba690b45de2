package launch

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const childExited = 1 // CLD_EXITED, as opposed to an end by a signal

// reap waits for r's process to exit, kills its children, and only then collects the exit code. Until then the process is a zombie, so its
// pid and its process group id cannot be reused.
func (l *Launcher) reap(r *rank, cmd *exec.Cmd) error {
	var info unix.Siginfo
	for errors.Is(unix.Waitid(unix.P_PID, cmd.Process.Pid, &info, unix.WEXITED|unix.WNOWAIT, nil), unix.EINTR) {
	}
	// A wrapper script dies of the launcher's signal at once. The program that it has started gets the rest of the grace period.
	for info.Code != childExited && l.inGrace(r) && hasLiveProcess(cmd.Process.Pid) {
		time.Sleep(20 * time.Millisecond)
	}
	l.mu.Lock()
	r.signalGroup(syscall.SIGKILL)
	r.state = ending
	l.mu.Unlock()
	return cmd.Wait()
}

// inGrace reports whether the launcher has signalled r, and the grace period has not ended.
func (l *Launcher) inGrace(r *rank) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Now().Before(r.graceEnds)
}

// hasLiveProcess reports whether a process group has a member that is not a zombie.
func hasLiveProcess(group int) bool {
	return slices.ContainsFunc(membersOf(group), func(pid int) bool {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		return err == nil && !bytes.Contains(status, []byte("State:\tZ"))
	})
}
