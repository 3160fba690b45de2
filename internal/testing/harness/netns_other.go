//go:build !linux

package harness

import (
	"errors"
	"os/exec"
	"time"
)

var errHosts = errors.New("there are no network namespaces on this system")

// Network is hosts that are joined by a switch; there are none on this system.
type Network struct{ Hosts []*Host }

// Host is a network namespace; there are none on this system.
type Host struct{ IP string }

// NewNetwork says that there is none on this system.
func NewNetwork(n int) (*Network, error) { return nil, errHosts }

// NewRail gives each host a second interface.
func (w *Network) NewRail() (*Network, error) { return nil, errHosts }

// Close gives up the namespaces.
func (w *Network) Close() {}

// Renew takes a host away and makes another with its address.
func (w *Network) Renew(i int) error { return errHosts }

// Close gives up the namespace of one host.
func (h *Host) Close() {}

// In makes a process run on this host.
func (h *Host) In() Option { return func(*exec.Cmd) {} }

// Sent is the bytes that the host's interface has sent.
func (h *Host) Sent() (uint64, error) { return 0, errHosts }

// Limit gives every cable a speed.
func (w *Network) Limit(bitsPerSecond uint64) error { return errHosts }

// Start starts the command on this host.
func (h *Host) Start(*exec.Cmd) error { return errHosts }

// Cut takes the way between this host and the others down or up.
func (h *Host) Cut(down bool) error { return errHosts }

// CutTo makes what this host sends to another vanish, or not any more.
func (h *Host) CutTo(other *Host, down bool) error { return errHosts }

// LimitAndDrop is Limit with queues of so many bytes.
func (w *Network) LimitAndDrop(bitsPerSecond uint64, queue uint32) error { return errHosts }

// Unlimit takes Limit back.
func (w *Network) Unlimit() error { return errHosts }

// SwitchOff stops all traffic between the hosts, or lets it pass again.
func (w *Network) SwitchOff(off bool) error { return errHosts }

// Isolate makes the switch drop all traffic of host i, or pass it again.
func (w *Network) Isolate(i int, isolated bool) error { return errHosts }

// Lose drops this share of the packets that arrive at the host.
func (h *Host) Lose(percent int) error { return errHosts }

// LoseLarge drops the arriving packets of more than so many bytes.
func (h *Host) LoseLarge(bytes int) error { return errHosts }

// Reject answers arriving TCP packets with a reset for d.
func (h *Host) Reject(d time.Duration) error { return errHosts }

// Unfilter takes Lose, LoseLarge and Reject back.
func (h *Host) Unfilter() error { return errHosts }
