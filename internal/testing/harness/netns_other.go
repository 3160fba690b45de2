//go:build !linux

package harness

import (
	"errors"
	"os/exec"
	"time"
)

var errHosts = errors.New("there are no network namespaces on this system")

// Network is a set of simulated hosts, connected by a switch. Only Linux supports it.
type Network struct{ Hosts []*Host }

// Host is a network namespace. Only Linux supports it.
type Host struct{ IP string }

// NewNetwork always fails on this system.
func NewNetwork(n int) (*Network, error) { return nil, errHosts }

// NewRail gives each host a second interface.
func (w *Network) NewRail() (*Network, error) { return nil, errHosts }

// Close releases the namespaces.
func (w *Network) Close() {}

// Renew replaces host i by a new one with the same address.
func (w *Network) Renew(i int) error { return errHosts }

// Close releases the host's namespace.
func (h *Host) Close() {}

// In returns an Option that runs a process on this host.
func (h *Host) In() Option { return func(*exec.Cmd) {} }

// Sent returns the number of bytes that the host's interface has sent.
func (h *Host) Sent() (uint64, error) { return 0, errHosts }

// Limit limits the speed of every link.
func (w *Network) Limit(bitsPerSecond uint64) error { return errHosts }

// Start starts the command on this host.
func (h *Host) Start(*exec.Cmd) error { return errHosts }

// Cut sets the host's interface down or up.
func (h *Host) Cut(down bool) error { return errHosts }

// CutTo drops the packets that this host sends to other, or stops dropping them.
func (h *Host) CutTo(other *Host, down bool) error { return errHosts }

// LimitAndDrop is like Limit, with queues of queue bytes.
func (w *Network) LimitAndDrop(bitsPerSecond uint64, queue uint32) error { return errHosts }

// Unlimit undoes Limit.
func (w *Network) Unlimit() error { return errHosts }

// SwitchOff stops all traffic between the hosts, or lets it pass again.
func (w *Network) SwitchOff(off bool) error { return errHosts }

// Isolate makes the switch drop all traffic of host i, or pass it again.
func (w *Network) Isolate(i int, isolated bool) error { return errHosts }

// Lose drops this percentage of the packets that arrive at the host.
func (h *Host) Lose(percent int) error { return errHosts }

// LoseLarge drops the arriving packets that are larger than bytes.
func (h *Host) LoseLarge(bytes int) error { return errHosts }

// Reject answers arriving TCP packets with a reset for d.
func (h *Host) Reject(d time.Duration) error { return errHosts }

// Unfilter undoes Lose, LoseLarge and Reject.
func (h *Host) Unfilter() error { return errHosts }
