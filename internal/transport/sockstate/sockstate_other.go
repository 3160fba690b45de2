//go:build !linux

package sockstate

import "golang.org/x/sys/unix"

const hangUpEvents = unix.POLLHUP

func countersOf(uintptr) counters { return counters{} }
