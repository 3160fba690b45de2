//go:build linux && cgo

package rdma

/*
#cgo noescape verbs_post
#cgo nocallback verbs_post
#include "verbs.h"
*/
import "C"

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/fork"
)

// A chain is passed to C as it is.
var _ [unsafe.Sizeof(Request{})]byte = [C.sizeof_struct_verbs_request]byte{}

const (
	defaultTimeout = 14
	retries        = 6 // with 7, Soft-RoCE retries for ever
)

// verbsConn is a reliable-connected queue pair.
type verbsConn struct {
	domain   *verbsDomain
	local    queueAddress
	gidIndex int
	events   *os.File // the completion channel, which it owns
	raw      syscall.RawConn
	armFunc  func(uintptr) bool    // arm, bound once
	failure  atomic.Pointer[error] // the first

	// Either lock keeps q as it is. postMu is taken first.
	postMu, pollMu sync.Mutex
	q              *C.struct_verbs_queue // nil after Close
	connected      bool                  // under postMu
	done           int                   // chains that Wait has seen and Poll has not returned; under pollMu
	closing        sync.Once
}

func (d *verbsDomain) NewConn() (Conn, error) {
	port, table, err := d.dev.activePort(d.port.Number)
	if err != nil {
		return nil, err
	}
	g, err := findGID(table, d.gid, d.cfg.GIDIndex, localNetworks)
	if err != nil {
		return nil, err
	}
	vector := rand.N(max(d.dev.context.num_comp_vectors, 1)) // spreads the interrupts
	q, err := C.verbs_create(d.dev.context, d.pd, maxRequests, C.int(d.limits.InlineBytes), vector)
	if q == nil {
		return nil, fmt.Errorf("cannot create a queue pair: %w", explainPinning(errnoOf(err)))
	}
	live.conns.Add(1)
	c := &verbsConn{domain: d, q: q, gidIndex: g.index, local: queueAddress{
		Fabric: d.port.Fabric, V2: g.v2, NeedsGRH: port.flags&C.IBV_QPF_GRH_REQUIRED != 0, MTU: min(uint8(port.active_mtu), mtuCode(d.cfg.MTU)),
		ReadsOut: uint8(min(d.dev.attr.max_qp_init_rd_atom, 128)), ReadsIn: uint8(min(d.dev.attr.max_qp_rd_atom, 128)),
		LID: uint16(port.lid), QPN: uint32(q.qp.qp_num), GID: g.value,
		PSN: rand.Uint32N(1 << 24), // so that packets for an earlier queue pair with this number are dropped
	}}
	c.armFunc = c.arm
	fd := int(q.channel.fd)
	fork.Mark(fd)
	err = syscall.SetNonblock(fd, true)
	c.events = os.NewFile(uintptr(fd), "completion channel")
	if err == nil {
		c.raw, err = c.events.SyscallConn()
	}
	if err == nil {
		err = c.modify(&C.struct_ibv_qp_attr{
			qp_state: C.IBV_QPS_INIT, pkey_index: C.uint16_t(d.cfg.PKeyIndex), port_num: C.uint8_t(d.port.Number),
			qp_access_flags: C.IBV_ACCESS_REMOTE_READ | C.IBV_ACCESS_REMOTE_WRITE,
		}, C.IBV_QP_PKEY_INDEX|C.IBV_QP_PORT|C.IBV_QP_ACCESS_FLAGS)
	}
	if err != nil {
		c.Close()
		return nil, fmt.Errorf("cannot set up a queue pair: %w", err)
	}
	return c, nil
}

// modify moves the queue pair to the state in attr.
func (c *verbsConn) modify(attr *C.struct_ibv_qp_attr, mask C.int) error {
	if code := C.verbs_modify(c.q, attr, C.IBV_QP_STATE|mask); code != 0 {
		return syscall.Errno(code)
	}
	return nil
}

func (c *verbsConn) Address() []byte { return c.local.encode() }

func (c *verbsConn) Connect(address []byte) error {
	d := c.domain
	remote, err := decodeQueueAddress(address)
	if err != nil {
		return err
	}
	p, err := agree(c.local, remote)
	if err != nil {
		return err
	}
	c.postMu.Lock()
	defer c.postMu.Unlock()
	switch {
	case c.q == nil:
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
	err = c.modify(&C.struct_ibv_qp_attr{
		qp_state: C.IBV_QPS_RTR, ah_attr: route, path_mtu: C.uint(p.mtu), dest_qp_num: C.uint32_t(remote.QPN),
		rq_psn: C.uint32_t(remote.PSN), max_dest_rd_atomic: C.uint8_t(p.readsIn), min_rnr_timer: 12,
	}, C.IBV_QP_AV|C.IBV_QP_PATH_MTU|C.IBV_QP_DEST_QPN|C.IBV_QP_RQ_PSN|C.IBV_QP_MAX_DEST_RD_ATOMIC|C.IBV_QP_MIN_RNR_TIMER)
	if err == nil {
		err = c.modify(&C.struct_ibv_qp_attr{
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

func (c *verbsConn) Post(op device.Op, chain []Request) error {
	c.postMu.Lock()
	defer c.postMu.Unlock()
	switch {
	case c.q == nil:
		return device.ErrClosed
	case !c.connected:
		return errNotConnected
	case len(chain) == 0:
		return errEmptyChain
	}
	if err := c.failure.Load(); err != nil {
		return *err
	}
	opcode := C.uint(C.IBV_WR_RDMA_READ)
	if op == device.Write {
		opcode = C.IBV_WR_RDMA_WRITE
	}
	if code := C.verbs_post(c.q, opcode, (*C.struct_verbs_request)(unsafe.Pointer(&chain[0])), C.size_t(len(chain))); code != 0 {
		err := c.fail(fmt.Errorf("cannot post a request: %w", syscall.Errno(code)))
		_ = c.events.SetReadDeadline(time.Unix(1, 0)) // ends a Wait
		return err
	}
	return nil
}

// fail records an error unless there is one already, and returns the first.
func (c *verbsConn) fail(err error) error {
	c.failure.CompareAndSwap(nil, &err)
	return *c.failure.Load()
}

// collect notes what a call of verbs_poll or verbs_arm has found.
func (c *verbsConn) collect(chains C.int) {
	c.done += int(chains)
	switch q := c.q; {
	case q.poll_error != 0:
		c.fail(fmt.Errorf("the completion queue has failed: %w", syscall.Errno(q.poll_error)))
	case q.status == C.IBV_WC_SUCCESS:
	case q.status == C.IBV_WC_REM_ACCESS_ERR:
		c.fail(ErrRefused)
	case q.status == C.IBV_WC_RETRY_EXC_ERR:
		c.fail(errors.New("transport retry counter exceeded: the path is down, or the peer has closed its end"))
	case q.status == C.IBV_WC_WR_FLUSH_ERR:
		c.fail(errors.New("work request flushed: the port is down, or this end has refused a request"))
	default:
		c.fail(fmt.Errorf("%s (vendor error %#x)", C.GoString(C.verbs_status(q.status)), uint32(q.vendor_error)))
	}
}

func (c *verbsConn) Poll() (chains int, err error) {
	c.pollMu.Lock()
	defer c.pollMu.Unlock()
	if c.q == nil {
		return 0, device.ErrClosed
	}
	if c.failure.Load() == nil {
		c.collect(C.verbs_poll(c.q))
	}
	chains, c.done = c.done, 0
	if failure := c.failure.Load(); failure != nil && chains == 0 {
		return 0, *failure
	}
	return chains, nil
}

// arm reports whether Poll has something to return. If not, the completion channel becomes readable when it has.
func (c *verbsConn) arm(uintptr) bool {
	c.pollMu.Lock()
	defer c.pollMu.Unlock()
	if c.done == 0 && c.failure.Load() == nil {
		c.collect(C.verbs_arm(c.q)) // q is there: Close waits for the reader of events first
	}
	return c.done > 0 || c.failure.Load() != nil
}

func (c *verbsConn) Wait() error {
	err := c.raw.Read(c.armFunc)
	switch failure := c.failure.Load(); {
	case failure != nil && *failure == device.ErrClosed:
		return device.ErrClosed
	case failure != nil || err == nil:
		return nil
	}
	return fmt.Errorf("cannot wait for a completion: %w", err)
}

func (c *verbsConn) Close() {
	c.closing.Do(func() {
		c.failure.Store(new(device.ErrClosed))
		c.events.Close()
		c.postMu.Lock()
		defer c.postMu.Unlock()
		c.pollMu.Lock()
		defer c.pollMu.Unlock()
		c.q.channel.fd = -1 // closed above
		if C.verbs_destroy(c.q) == 0 {
			live.conns.Add(-1)
		}
		c.q = nil
	})
}
