//go:build !linux

package cma

import (
	"errors"
	"syscall"
)

// Self is unsupported here.
func Self() (Token, error) { return Token{}, errors.ErrUnsupported }

// AllowAny is unsupported here.
func AllowAny() error { return errors.ErrUnsupported }

func readv(int, uint64, []byte, uint64) (uint64, int, syscall.Errno) { return 0, 0, syscall.ENOSYS }

func gather(int, uint64, [][]byte, []uint64) (uint64, int, syscall.Errno) {
	return 0, 0, syscall.ENOSYS
}

// Permit is a Token of this process that can be withdrawn.
type Permit struct{ Token }

// NewPermit is unsupported here.
func NewPermit() (*Permit, error) { return nil, errors.ErrUnsupported }

// Withdraw does nothing here.
func (p *Permit) Withdraw() {}

// Free does nothing here.
func (p *Permit) Free() {}
