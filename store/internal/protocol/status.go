package protocol

import (
	"errors"
	"fmt"
)

// Errors that package store exports.
var (
	ErrNotFound    = errors.New("no such key")
	ErrExists      = errors.New("the key exists")
	ErrNoSpace     = errors.New("the pool has no space that can be evicted")
	ErrTooLarge    = errors.New("the object is larger than the pool's memory, or no client contributes memory that has not been drained")
	ErrQuota       = errors.New("the tenant's quota is used up")
	ErrTenant      = errors.New("the tenant has no quota, and the master admits only tenants that have one")
	ErrLeased      = errors.New("the object was read recently")
	ErrNoSegment   = errors.New("no such segment")
	ErrInvalid     = errors.New("invalid argument")
	ErrUnknownDisk = fmt.Errorf("%w: the master does not know the disk", ErrInvalid)
	ErrUnavailable = errors.New("the master is not available")
	ErrUncertain   = errors.New("the change may have been applied")
	ErrVersion     = errors.New("the master is of another version")
	ErrCorrupt     = errors.New("the stored bytes do not match their checksum")

	// ErrStale means that the master has started from an outdated copy of its state. Retrying does not help.
	ErrStale = fmt.Errorf("%w: its state is an older copy", ErrUnavailable)

	errNoDevice    = fmt.Errorf("%w: the put asks for replicas on block devices, and the pool has none; add one with serry store serve --disk", ErrInvalid)
	errDevicesFull = fmt.Errorf("%w on its block devices: they are smaller than the object, or full of hard-pinned ones", ErrNoSpace)

	// ErrExpired means that the master has ended a client's session, with all its reads and puts.
	ErrExpired = errors.New("the master has restarted, or has not heard from this client for too long")
)

// Status is the outcome of a call, or of one key in it.
type Status uint8

// The statuses.
const (
	OK    Status = iota
	Later        // the key was not handled; send it again
	NotFound
	Exists
	NoSpace
	TooLarge
	Quota
	Tenant
	Leased
	NoSegment
	Invalid
	Unavailable // nothing was changed
	Uncertain
	Expired
	Corrupt
	Stale
	NoDevice
	DevicesFull
)

var statusErrors = [...]error{
	NotFound: ErrNotFound, Exists: ErrExists, NoSpace: ErrNoSpace, TooLarge: ErrTooLarge, Quota: ErrQuota, Tenant: ErrTenant, Leased: ErrLeased,
	NoSegment: ErrNoSegment, Invalid: ErrInvalid, Unavailable: ErrUnavailable, Uncertain: ErrUncertain, Expired: ErrExpired, Corrupt: ErrCorrupt,
	Stale: ErrStale, NoDevice: errNoDevice, DevicesFull: errDevicesFull,
}

// Err returns the error of a status, which is nil for OK.
func (s Status) Err() error {
	if s == Later || int(s) >= len(statusErrors) {
		return ErrUnavailable
	}
	return statusErrors[s]
}

// StatusOf returns the status that stands for an error.
func StatusOf(err error) Status {
	if err == nil {
		return OK
	}
	for s := len(statusErrors) - 1; s > int(Later); s-- {
		if errors.Is(err, statusErrors[s]) {
			return Status(s)
		}
	}
	return Unavailable
}

// RemoteError is an error that another process has sent. It unwraps to the error of its Status.
type RemoteError struct {
	Status Status
	Text   string
}

func (e *RemoteError) Error() string { return e.Text }
func (e *RemoteError) Unwrap() error { return e.Status.Err() }
