package harness

import (
	"bytes"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"time"

	"github.com/vishvananda/netlink"
)

// SwitchOff stops all traffic between the hosts at one instant, or lets it pass again. The hosts' interfaces stay up.
func (w *Network) SwitchOff(off bool) error {
	if off {
		return w.in.LinkSetDown(w.bridge)
	}
	return w.in.LinkSetUp(w.bridge)
}

// Isolate makes the switch drop all traffic of host i, or pass it again. Unlike with Host.Cut, the host's interface stays up.
func (w *Network) Isolate(i int, isolated bool) error {
	port, err := w.in.LinkByName(portName(i))
	if err != nil {
		return err
	}
	if isolated {
		return w.in.LinkSetNoMaster(port)
	}
	return w.in.LinkSetMaster(port, w.bridge)
}

// Unlimit undoes Limit.
func (w *Network) Unlimit() error {
	return w.eachEnd(func(n *netlink.Handle, l netlink.Link) error {
		return n.QdiscDel(&netlink.Tbf{QdiscAttrs: netlink.QdiscAttrs{LinkIndex: l.Attrs().Index, Parent: netlink.HANDLE_ROOT}})
	})
}

// eachEnd calls f for both ends of every link between a host and the switch.
func (w *Network) eachEnd(f func(n *netlink.Handle, l netlink.Link) error) error {
	for i, h := range w.Hosts {
		port, err := w.in.LinkByName(portName(i))
		if err == nil {
			err = errors.Join(f(w.in, port), h.with(f))
		}
		if err != nil {
			return fmt.Errorf("host %d: %w", i, err)
		}
	}
	return nil
}

// Lose randomly drops this percentage of the packets that arrive at the host, until Unfilter.
func (h *Host) Lose(percent int) error {
	return h.filter("", fmt.Sprintf("numgen random mod 100 < %d drop", percent))
}

// LoseLarge drops the arriving packets that are larger than bytes, until Unfilter. As with a wrong MTU, the sender is not told.
func (h *Host) LoseLarge(bytes int) error {
	return h.filter("", fmt.Sprintf("meta length > %d drop", bytes))
}

// Reject answers arriving TCP packets with a reset for the duration d. The kernel's timer ends that, so a busy machine does not prolong it.
func (h *Host) Reject(d time.Duration) error {
	set := fmt.Sprintf("set closed { type ipv4_addr; flags timeout; elements = { %s timeout %dms }; }", h.IP, d.Milliseconds())
	return h.filter(set, "ip daddr @closed meta l4proto tcp reject with tcp reset")
}

// Unfilter undoes Lose, LoseLarge and Reject. Like them, it fails if nftables is missing.
func (h *Host) Unfilter() error { return h.filter("", "accept") }

// filter replaces the host's rule for the packets that arrive on its interface.
func (h *Host) filter(declarations, rule string) error {
	const script = `table inet serry
delete table inet serry
table inet serry {
	%s
	chain input { type filter hook input priority 0; iifname %q %s; }
}
`
	var out bytes.Buffer
	cmd := exec.Command("nft", "-f", "-")
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(fmt.Sprintf(script, declarations, h.name, rule)), &out, &out
	if err := h.Start(cmd); err != nil {
		return fmt.Errorf("packet filters need nftables, which make deps installs: %w", err)
	}
	deadline := time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() })
	defer deadline.Stop()
	if err := cmd.Wait(); err != nil {
		return fmt.Errorf("nft: %w: %s", err, bytes.TrimSpace(out.Bytes()))
	}
	return nil
}
