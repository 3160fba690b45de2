//go:build !linux

package bench

import "syscall"

func serverAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// allowedCores leaves vLLM's threads unbound: only Linux can bind them.
func allowedCores() string { return "nobind" }
