//go:build unix

package launch

import (
	"errors"
	"syscall"

	"golang.org/x/sys/unix"
)

// ownGroup makes a process the leader of a new process group. A signal to the group then reaches its children too, and Ctrl-C in a terminal
// reaches only the launcher.
func ownGroup() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// signalGroup sends sig to the rank and its children. The rank must not have been reaped yet.
func (r *rank) signalGroup(sig syscall.Signal) {
	err := syscall.Kill(-r.cmd.Process.Pid, sig)
	if errors.Is(err, syscall.ESRCH) { // the rank has moved to another process group
		_ = r.cmd.Process.Signal(sig)
	}
}

func sysSignalName(s syscall.Signal) string { return unix.SignalName(s) }
