//go:build unix

package launch

import (
	"errors"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// ownGroup makes a process the leader of a new process group. A signal to the group then reaches its children too, and Ctrl-C in a terminal
// reaches only the launcher. A process that reads the launcher's terminal needs a session of its own, or job control would stop it.
func ownGroup(readsTerminal bool) *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: !readsTerminal, Setsid: readsTerminal}
}

// ForegroundTerminal returns f if it is this process's terminal, and this process is in its foreground. Otherwise it returns nil.
func ForegroundTerminal(f *os.File) *os.File {
	if group, err := unix.IoctlGetInt(int(f.Fd()), unix.TIOCGPGRP); err != nil || int32(group) != int32(unix.Getpgrp()) {
		return nil
	}
	return f
}

// signalGroup sends sig to the rank and its children. The rank must not have been reaped yet.
func (r *rank) signalGroup(sig syscall.Signal) {
	err := syscall.Kill(-r.cmd.Process.Pid, sig)
	if errors.Is(err, syscall.ESRCH) { // the rank has moved to another process group
		_ = r.cmd.Process.Signal(sig)
	}
}

func sysSignalName(s syscall.Signal) string { return unix.SignalName(s) }
