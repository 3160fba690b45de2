//go:build !linux

package harness

import "errors"

// Touch always fails on this system.
func Touch(n int64) error { return errors.New("memory is touched only on linux") }

// State always returns "" on this system.
func (p *Proc) State() string { return "" }

// ForbidCMA does nothing, because this system has no process_vm_readv.
func ForbidCMA() error { return nil }
