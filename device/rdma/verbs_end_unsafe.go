//go:build linux && cgo

package rdma

// #include "verbs.h"
import "C"

import (
	"cmp"
	"errors"
	"fmt"
	"syscall"
	"unsafe"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/fork"
)

const (
	defaultTimeout = 14
	retries        = 6 // with 7, Soft-RoCE retries for ever
)

// verbsEnd holds the local address of a reliable-connected queue pair, and implements the steps that connect it.
type verbsEnd struct {
	domain    *verbsDomain
	local     queueAddress
	gidIndex  int
	connected bool
}

// newEnd reads the port's present addresses. It fails if the port is down.
func (d *verbsDomain) newEnd() (verbsEnd, error) {
	port, table, err := d.dev.activePort(d.port.Number)
	if err != nil {
		return verbsEnd{}, err
	}
	g, err := findGID(inRange(table, d.cfg), d.gid, d.cfg.GIDIndex, localNetworks)
	if err != nil {
		return verbsEnd{}, err
	}
	return verbsEnd{domain: d, gidIndex: g.index, local: queueAddress{
		Fabric: d.port.Fabric, V2: g.v2, NeedsGRH: port.flags&C.IBV_QPF_GRH_REQUIRED != 0, MTU: min(uint8(port.active_mtu), mtuCode(d.cfg.MTU)),
		ReadsOut: uint8(min(d.dev.attr.max_qp_init_rd_atom, 128)), ReadsIn: uint8(min(d.dev.attr.max_qp_rd_atom, 128)),
		LID: uint16(port.lid), GID: g.value,
		PSN: fork.Rand.Uint32N(1 << 24), // so that packets for an earlier queue pair with this number are dropped
	}}, nil
}

// vector returns a completion vector at random, which spreads the interrupts.
func (d *verbsDomain) vector() C.int {
	return C.int(fork.Rand.IntN(max(int(d.dev.context.num_comp_vectors), 1)))
}

// init binds a new queue pair to the port. access lists the operations that the other end may perform.
func (c *verbsEnd) init(q *C.struct_verbs_queue, access C.uint) error {
	c.local.QPN = uint32(q.qp.qp_num)
	return modify(q, &C.struct_ibv_qp_attr{
		qp_state: C.IBV_QPS_INIT, pkey_index: C.uint16_t(c.domain.cfg.PKeyIndex), port_num: C.uint8_t(c.domain.port.Number), qp_access_flags: access,
	}, C.IBV_QP_PKEY_INDEX|C.IBV_QP_PORT|C.IBV_QP_ACCESS_FLAGS)
}

// modify moves a queue pair to the state in attr.
func modify(q *C.struct_verbs_queue, attr *C.struct_ibv_qp_attr, mask C.int) error {
	if code := C.verbs_modify(q, attr, C.IBV_QP_STATE|mask); code != 0 {
		return syscall.Errno(code)
	}
	return nil
}

func (c *verbsEnd) Address() []byte { return c.local.encode() }

// connect makes the queue pair ready to send. q is nil if it has been destroyed.
func (c *verbsEnd) connect(q *C.struct_verbs_queue, address []byte) error {
	d := c.domain
	remote, err := decodeQueueAddress(address)
	if err != nil {
		return err
	}
	p, err := negotiatePath(c.local, remote)
	switch {
	case err != nil:
		return err
	case q == nil:
		return device.ErrClosed
	case c.connected:
		return errConnected
	}
	route := C.struct_ibv_ah_attr{dlid: C.uint16_t(remote.LID), sl: C.uint8_t(d.cfg.ServiceLevel), port_num: C.uint8_t(d.port.Number)}
	if p.global {
		route.is_global, route.hop_limit = 1, 255
		route.sgid_index, route.traffic_class = C.uint8_t(c.gidIndex), C.uint8_t(d.cfg.TrafficClass)
		*(*[16]byte)(unsafe.Pointer(&route.dgid)) = remote.GID
	}
	// On RoCE the kernel resolves the next hop here, and gives up after a second.
	err = modify(q, &C.struct_ibv_qp_attr{
		qp_state: C.IBV_QPS_RTR, ah_attr: route, path_mtu: C.uint(p.mtu), dest_qp_num: C.uint32_t(remote.QPN),
		rq_psn: C.uint32_t(remote.PSN), max_dest_rd_atomic: C.uint8_t(p.readsIn), min_rnr_timer: 12,
	}, C.IBV_QP_AV|C.IBV_QP_PATH_MTU|C.IBV_QP_DEST_QPN|C.IBV_QP_RQ_PSN|C.IBV_QP_MAX_DEST_RD_ATOMIC|C.IBV_QP_MIN_RNR_TIMER)
	if err == nil {
		err = modify(q, &C.struct_ibv_qp_attr{
			qp_state: C.IBV_QPS_RTS, sq_psn: C.uint32_t(c.local.PSN), timeout: C.uint8_t(cmp.Or(d.cfg.Timeout, defaultTimeout)),
			retry_cnt: retries, rnr_retry: retries, max_rd_atomic: C.uint8_t(p.readsOut),
		}, C.IBV_QP_SQ_PSN|C.IBV_QP_TIMEOUT|C.IBV_QP_RETRY_CNT|C.IBV_QP_RNR_RETRY|C.IBV_QP_MAX_QP_RD_ATOMIC)
	}
	if err != nil {
		return fmt.Errorf("cannot connect %v to %v: %w; check the route between them, and the GID index", c.local, remote, err)
	}
	c.connected = true
	return nil
}

// statusError describes a completion that has failed.
func statusError(status C.uint, vendor uint32) error {
	switch status {
	case C.IBV_WC_REM_ACCESS_ERR:
		return ErrRefused
	case C.IBV_WC_RETRY_EXC_ERR:
		return errors.New("transport retry counter exceeded: the path is down, or the peer has closed its end")
	case C.IBV_WC_WR_FLUSH_ERR:
		return errors.New("work request flushed: the port is down, or this end has refused a request")
	}
	return fmt.Errorf("%s (vendor error %#x)", C.GoString(C.verbs_status(status)), vendor)
}
