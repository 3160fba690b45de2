//go:build !linux

package harness

import "errors"

// Touch takes and touches memory; not on this system.
func Touch(n int64) error { return errors.New("memory is touched only on linux") }

// State is not known on this system.
func (p *Proc) State() string { return "" }

// ForbidCMA has nothing to forbid here.
func ForbidCMA() error { return nil }
