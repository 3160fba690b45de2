//go:build linux && cgo

package rdma

/*
#include "verbs.h"

struct verbs_library verbs;
*/
import "C"

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"syscall"
	"unsafe"

	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

var loadVerbs = sync.OnceValue(func() error {
	v := &C.verbs
	err := loadLibrary("libibverbs.so.1", symbols{
		"ibv_fork_init": &v.ibv_fork_init, "ibv_get_device_list": &v.ibv_get_device_list, "ibv_free_device_list": &v.ibv_free_device_list,
		"ibv_open_device": &v.ibv_open_device, "ibv_close_device": &v.ibv_close_device, "ibv_query_device": &v.ibv_query_device,
		"ibv_query_port": &v.ibv_query_port, "_ibv_query_gid_table": &v._ibv_query_gid_table, "ibv_alloc_pd": &v.ibv_alloc_pd,
		"ibv_dealloc_pd": &v.ibv_dealloc_pd, "ibv_reg_mr_iova2": &v.ibv_reg_mr_iova2, "ibv_dereg_mr": &v.ibv_dereg_mr,
		"ibv_create_comp_channel": &v.ibv_create_comp_channel, "ibv_destroy_comp_channel": &v.ibv_destroy_comp_channel,
		"ibv_create_cq": &v.ibv_create_cq, "ibv_destroy_cq": &v.ibv_destroy_cq, "ibv_get_cq_event": &v.ibv_get_cq_event,
		"ibv_ack_cq_events": &v.ibv_ack_cq_events, "ibv_create_qp": &v.ibv_create_qp, "ibv_modify_qp": &v.ibv_modify_qp,
		"ibv_get_async_event": &v.ibv_get_async_event, "ibv_ack_async_event": &v.ibv_ack_async_event,
		"ibv_destroy_qp": &v.ibv_destroy_qp, "ibv_wc_status_str": &v.ibv_wc_status_str,
	}, symbols{"ibv_is_fork_initialized": &v.ibv_is_fork_initialized, "ibv_reg_dmabuf_mr": &v.ibv_reg_dmabuf_mr})
	if err != nil {
		return fmt.Errorf("%w; install rdma-core 32 or later (Debian: libibverbs1 and ibverbs-providers)", err)
	}
	C.verbs_protect_from_fork()
	return nil
})

// errnoOf returns the error of a C call that has failed, whether or not it has set errno.
func errnoOf(err error) error { return cmp.Or[error](err, syscall.EIO) }

// eachDevice calls visit for the devices that libibverbs can drive.
func eachDevice(visit func(name string, d *C.struct_ibv_device)) {
	var n C.int
	list := C.verbs_devices(&n)
	if list == nil {
		return
	}
	defer C.verbs_free_devices(list)
	for _, d := range unsafe.Slice(list, n) {
		visit(C.GoString(&d.name[0]), d)
	}
}

// probeVerbs examines the ports of the named devices.
func probeVerbs(cfg Config, f filter, names []string) (found []candidate, absent error) {
	if err := loadVerbs(); err != nil {
		return nil, fmt.Errorf("cannot use %s: %w", names[0], err)
	}
	networks := sync.OnceValue(localNetworks)
	eachDevice(func(name string, d *C.struct_ibv_device) {
		if !slices.Contains(names, name) {
			return
		}
		if !f.selects(name, 0) {
			found = append(found, candidate{device: name})
			return
		}
		dev, err := openDevice(d)
		if err != nil {
			found = append(found, candidate{device: name, err: fmt.Errorf("%s: %w", name, err)})
			return
		}
		defer dev.close()
		for number := 1; number <= int(dev.attr.phys_port_cnt); number++ {
			c := candidate{device: name, number: number}
			if f.selects(name, number) {
				if c.adapter, err = newVerbsAdapter(dev, name, number, cfg, networks); err != nil {
					c.err = fmt.Errorf("%s port %d: %w", name, number, err)
				}
			}
			found = append(found, c)
		}
	})
	return found, fmt.Errorf("libibverbs cannot open %s; install its provider (Debian: ibverbs-providers), load the module ib_uverbs, "+
		"and give a container /dev/infiniband", names[0])
}

func localNetworks() (networks []netip.Prefix) {
	addrs, _ := net.InterfaceAddrs() // a GID can still be chosen without them
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			networks = append(networks, p)
		}
	}
	return networks
}

// verbsDevice is an open device.
type verbsDevice struct {
	context *C.struct_ibv_context
	attr    C.struct_ibv_device_attr
}

func openDevice(d *C.struct_ibv_device) (*verbsDevice, error) {
	if d.transport_type != C.IBV_TRANSPORT_IB {
		return nil, errors.New("only InfiniBand and RoCE devices are supported, not iWARP; exclude it with SERRY_RDMA_DEVICES, " +
			"or for eRDMA load the driver with compat_mode=1")
	}
	context, err := C.verbs_open(d)
	if context == nil {
		return nil, fmt.Errorf("cannot open the device: %w; check the permissions of /dev/infiniband", errnoOf(err))
	}
	fork.Mark(int(context.cmd_fd))
	fork.Mark(int(context.async_fd))
	dev := &verbsDevice{context: context}
	if err := syscall.SetNonblock(int(context.async_fd), true); err != nil {
		dev.close()
		return nil, fmt.Errorf("cannot watch the device's events: %w", err)
	}
	if code := C.verbs_query_device(context, &dev.attr); code != 0 {
		dev.close()
		return nil, fmt.Errorf("cannot query the device: %w", syscall.Errno(code))
	}
	if a := dev.attr; a.max_qp_wr < maxRequests || a.max_cqe < maxRequests || a.max_qp_rd_atom < 1 || a.max_qp_init_rd_atom < 1 {
		dev.close()
		return nil, fmt.Errorf("the device cannot queue %d RDMA reads; exclude it with SERRY_RDMA_DEVICES", maxRequests)
	}
	return dev, nil
}

func (d *verbsDevice) close() { C.verbs_close(d.context) }

// maxGIDs is the most entries for which libibverbs can be asked: it refuses a buffer above 65,535 bytes.
const maxGIDs = 65535 / C.sizeof_struct_ibv_gid_entry

// activePort returns the present attributes and GIDs of a port, or an error if it is not active.
func (d *verbsDevice) activePort(number int) (attr C.struct_ibv_port_attr, table []gid, err error) {
	if code := C.verbs_query_port(d.context, C.uint8_t(number), &attr); code != 0 {
		return attr, nil, fmt.Errorf("cannot query the port: %w", syscall.Errno(code))
	}
	switch {
	case attr.state == C.IBV_PORT_ACTIVE:
	case attr.link_layer == C.IBV_LINK_LAYER_ETHERNET:
		return attr, nil, fmt.Errorf("%w; check its cable, and bring its network interface up (the command `rdma link` names it)", ErrPortDown)
	default:
		return attr, nil, fmt.Errorf("%w; check its cable, and that a subnet manager runs", ErrPortDown)
	}
	// The library returns the valid entries of all ports at once.
	entries := make([]C.struct_ibv_gid_entry, min(max(int(attr.gid_tbl_len), 256)*int(d.attr.phys_port_cnt), maxGIDs))
	n := C.verbs_query_gids(d.context, &entries[0], C.size_t(len(entries)))
	if n < 0 {
		return attr, nil, fmt.Errorf("cannot read the GID table: %w", syscall.Errno(-n))
	}
	for _, e := range entries[:n] {
		if int(e.port_num) == number && e.gid_index <= 255 { // an address vector has 8 bits for the index
			table = append(table, gid{int(e.gid_index), *(*[16]byte)(unsafe.Pointer(&e.gid)), e.gid_type == C.IBV_GID_TYPE_ROCE_V2})
		}
	}
	return attr, table, nil
}

// verbsAdapter is a port that was usable when it was discovered. It holds no resource.
type verbsAdapter struct {
	port Port
	gid  gid
	cfg  Config
}

func newVerbsAdapter(dev *verbsDevice, name string, number int, cfg Config, networks func() []netip.Prefix) (Adapter, error) {
	attr, table, err := dev.activePort(number)
	if err != nil {
		return nil, err
	}
	if cfg.PKeyIndex >= max(int(attr.pkey_tbl_len), 1) {
		return nil, fmt.Errorf("no partition key at index %d; correct SERRY_RDMA_PKEY_INDEX, MC_PKEY_INDEX or NCCL_IB_PKEY", cfg.PKeyIndex)
	}
	a := &verbsAdapter{port: Port{Device: name, Number: number, Fabric: RoCE}, cfg: cfg}
	if attr.link_layer != C.IBV_LINK_LAYER_ETHERNET {
		a.port.Fabric = InfiniBand
		// Clusters set NCCL_IB_GID_INDEX for their RoCE ports, and NCCL ignores it within an InfiniBand subnet.
		if cfg.GIDIndex != nil && !slices.ContainsFunc(table, func(g gid) bool { return g.index == *cfg.GIDIndex }) {
			a.cfg.GIDIndex = nil
		}
	}
	if a.gid, err = chooseGID(inRange(table, a.cfg), a.cfg.GIDIndex, networks()); err != nil {
		return nil, err
	}
	if a.port.Fabric == InfiniBand {
		a.port.Subnet = binary.BigEndian.Uint64(a.gid.value[:])
	} else {
		a.port.IP, _ = networkOf(a.gid.addr(), networks())
	}
	if rate, err := os.ReadFile(fmt.Sprintf("%s/%s/ports/%d/rate", sysfs.RDMADir(), name, number)); err == nil {
		_, _ = fmt.Sscan(string(rate), &a.port.Gbps) // "400 Gb/sec (4X NDR)"
	}
	return a, nil
}

func (a *verbsAdapter) Port() Port { return a.port }
