//go:build !unix

package launch

import (
	"os"
	"syscall"
)

// ForegroundTerminal returns nil.
func ForegroundTerminal(*os.File) *os.File { return nil }

func ownGroup(bool) *syscall.SysProcAttr { return nil }

func (r *rank) signalGroup(syscall.Signal) { _ = r.cmd.Process.Kill() }

func sysSignalName(s syscall.Signal) string { return s.String() }
