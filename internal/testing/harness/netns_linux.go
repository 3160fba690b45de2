package harness

import (
	"errors"
	"fmt"
	"net"
	"os/exec"
	"runtime"
	"sync"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// Network is a set of simulated hosts, connected by a switch. Creating one requires root.
type Network struct {
	Hosts  []*Host
	sw     netns.NsHandle
	in     *netlink.Handle // the netlink handle of the switch's namespace
	bridge *netlink.Bridge
	first  *Network // if this is a second rail, the network that owns the hosts
}

// Host is a network namespace that stands for a machine. Processes in different Hosts share no abstract sockets, and therefore no memory.
// Once the Network is closed, the namespace ends with its last process.
type Host struct {
	IP   string
	ns   netns.NsHandle
	mac  net.HardwareAddr
	name string // the name of its interface, in its namespace

	once sync.Once
}

// NewNetwork creates n hosts that can all reach each other. Each has a veth link to a switch, which is in a namespace of its own.
func NewNetwork(n int) (*Network, error) {
	if n < 1 || n > 250 {
		return nil, fmt.Errorf("a network of %d hosts: from 1 to 250 can be", n)
	}
	return newNetwork(n, nil)
}

// NewRail gives each host of w a second interface, on another switch and subnet. The hosts of the result are the same namespaces,
// but their addresses, limits and cuts are those of the second interface. The caller closes it.
func (w *Network) NewRail() (*Network, error) { return newNetwork(len(w.Hosts), w) }

func newNetwork(n int, first *Network) (_ *Network, err error) {
	w := &Network{sw: netns.None(), first: first}
	defer func() {
		if err != nil {
			w.Close()
			err = fmt.Errorf("no network of namespaces can be made here (it takes root): %w", err)
		}
	}()
	if w.sw, err = newNetns(); err != nil {
		return nil, err
	}
	if w.in, err = netlink.NewHandleAt(w.sw); err != nil {
		return nil, err
	}
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "switch"
	w.bridge = &netlink.Bridge{LinkAttrs: attrs}
	if err := w.in.LinkAdd(w.bridge); err != nil {
		return nil, fmt.Errorf("a bridge: %w", err)
	}
	if err := w.in.LinkSetUp(w.bridge); err != nil {
		return nil, err
	}
	w.Hosts = make([]*Host, n)
	for i := range n {
		if err := w.make(i); err != nil {
			return nil, err
		}
	}
	return w, nil
}

// make creates host i.
func (w *Network) make(i int) (err error) {
	h := &Host{ns: netns.None(), IP: net.IPv4(10, 99, 0, byte(i+1)).String(), name: "serry0",
		mac: net.HardwareAddr{0x02, 0x5e, 0x44, 0, 1, byte(i + 1)}} // fixed, because peers cache it and Renew replaces hosts
	w.Hosts[i] = h
	if w.first == nil {
		h.ns, err = newNetns()
	} else {
		var fd int
		fd, err = unix.FcntlInt(uintptr(w.first.Hosts[i].ns), unix.F_DUPFD_CLOEXEC, 0)
		h.ns, h.IP, h.name, h.mac[4] = netns.NsHandle(fd), net.IPv4(10, 99, 1, byte(i+1)).String(), "serry1", 2
	}
	if err == nil {
		err = h.join(w.in, w.bridge, i)
	}
	if err != nil {
		return fmt.Errorf("host %d: %w", i, err)
	}
	return nil
}

// Renew destroys host i, as if the machine had failed, and creates a new one with the same address. The host's processes must have ended.
func (w *Network) Renew(i int) error {
	w.Hosts[i].Close()
	// The link disappears with the old namespace. That may already have happened, or may happen right now.
	if l, err := w.in.LinkByName(portName(i)); err == nil {
		if err := w.in.LinkDel(l); err != nil && !errors.Is(err, unix.ENODEV) {
			return fmt.Errorf("the cable of host %d: %w", i, err)
		}
	}
	return w.make(i)
}

func portName(i int) string { return fmt.Sprintf("port%d", i) }

// Close releases the namespaces. A namespace in which processes still run ends with the last of them.
func (w *Network) Close() {
	for _, h := range w.Hosts {
		if h != nil {
			h.Close()
		}
	}
	if w.in != nil {
		w.in.Close()
	}
	if w.sw.IsOpen() {
		_ = w.sw.Close()
	}
}

// Close releases the host's namespace, which ends with the last process in it.
func (h *Host) Close() {
	h.once.Do(func() {
		if h.ns.IsOpen() {
			_ = h.ns.Close()
		}
	})
}

// newNetns creates a network namespace, using a thread that is discarded afterwards.
func newNetns() (ns netns.NsHandle, err error) {
	ns = netns.None()
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so that the thread ends with the goroutine
		if err = unix.Unshare(unix.CLONE_NEWNET); err == nil {
			ns, err = netns.Get()
		}
	}()
	<-done
	return ns, err
}

// join connects the host to the switch with a veth pair, and configures its address.
func (h *Host) join(in *netlink.Handle, bridge netlink.Link, i int) error {
	mine, err := netlink.NewHandleAt(h.ns)
	if err != nil {
		return err
	}
	defer mine.Close()
	lo, err := mine.LinkByName("lo")
	if err == nil {
		err = mine.LinkSetUp(lo)
	}
	if err != nil {
		return err
	}
	attrs := netlink.NewLinkAttrs()
	attrs.Name = portName(i)
	attrs.MasterIndex = bridge.Attrs().Index
	port := &netlink.Veth{LinkAttrs: attrs, PeerName: h.name, PeerHardwareAddr: h.mac, PeerNamespace: netlink.NsFd(h.ns)}
	if err := in.LinkAdd(port); err != nil {
		return fmt.Errorf("a pair of virtual interfaces: %w", err)
	}
	l, err := mine.LinkByName(h.name)
	if err != nil {
		return err
	}
	ip, mask := net.ParseIP(h.IP), net.CIDRMask(24, 32)
	if err := mine.AddrAdd(l, &netlink.Addr{IPNet: &net.IPNet{IP: ip, Mask: mask}}); err != nil {
		return err
	}
	return errors.Join(mine.LinkSetUp(l), in.LinkSetUp(port))
}

// In returns an Option that runs a process on this host.
func (h *Host) In() Option { return func(c *exec.Cmd) { commandHosts.Store(c, h) } }

// Start starts the command on this host. It does so from a thread in the host's namespace, which the process inherits.
func (h *Host) Start(cmd *exec.Cmd) (err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so that the thread ends with the goroutine
		if err = netns.Set(h.ns); err == nil {
			err = cmd.Start()
		}
	}()
	<-done
	return err
}

// with calls f for the host's interface.
func (h *Host) with(f func(n *netlink.Handle, l netlink.Link) error) error {
	n, err := netlink.NewHandleAt(h.ns)
	if err != nil {
		return err
	}
	defer n.Close()
	l, err := n.LinkByName(h.name)
	if err != nil {
		return err
	}
	return f(n, l)
}

// Sent returns the number of bytes that the host's interface has sent, including Ethernet, IP and TCP headers.
func (h *Host) Sent() (n uint64, err error) {
	err = h.with(func(_ *netlink.Handle, l netlink.Link) error {
		n = l.Attrs().Statistics.TxBytes
		return nil
	})
	return n, err
}

// Limit limits the speed of every link, in both directions, with token buckets. After a pause, a short burst passes without delay.
func (w *Network) Limit(bitsPerSecond uint64) error {
	return w.LimitAndDrop(bitsPerSecond, 64<<20) // a queue so large that no packet is dropped
}

// LimitAndDrop is like Limit, with queues of queue bytes. A packet that finds its queue full is dropped.
func (w *Network) LimitAndDrop(bitsPerSecond uint64, queue uint32) error {
	const burst = 72 << 10 // the largest packet before segmentation
	rate := bitsPerSecond / 8
	err := w.eachEnd(func(n *netlink.Handle, l netlink.Link) error {
		return n.QdiscReplace(&netlink.Tbf{
			QdiscAttrs: netlink.QdiscAttrs{LinkIndex: l.Attrs().Index, Parent: netlink.HANDLE_ROOT},
			Rate:       rate, Limit: queue, Buffer: netlink.Xmittime(rate, burst),
		})
	})
	if err != nil {
		return fmt.Errorf("cannot limit the speed, which needs the kernel's sch_tbf: %w", err)
	}
	return nil
}

// Cut sets the host's interface down or up, which disconnects it from all other hosts or reconnects it.
func (h *Host) Cut(down bool) error {
	return h.with(func(n *netlink.Handle, l netlink.Link) error {
		if down {
			return n.LinkSetDown(l)
		}
		return n.LinkSetUp(l)
	})
}

// unusedMAC is a hardware address that no host has.
var unusedMAC = net.HardwareAddr{0x02, 0x5e, 0x44, 0, 0, 1}

// CutTo drops the packets that this host sends to other, or stops dropping them. Packets in the opposite direction still arrive.
func (h *Host) CutTo(other *Host, down bool) error {
	return h.with(func(n *netlink.Handle, l netlink.Link) error {
		to := &netlink.Neigh{LinkIndex: l.Attrs().Index, IP: net.ParseIP(other.IP), State: netlink.NUD_PERMANENT, HardwareAddr: unusedMAC}
		if !down {
			to.HardwareAddr = other.mac
		}
		return n.NeighSet(to)
	})
}
