package rma

import (
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/region"
)

// requestSpin is how long a session polls for the next request while small ones come back to back. Waking a thread takes longer
// than serving one.
const requestSpin = 60 * time.Microsecond

// spinBytes is the largest request after which a session polls for requestSpin.
const spinBytes = 64 << 10

// session is the target's end of a stream lane.
type session struct {
	server    *Server
	socket    net.Conn
	counters  *Counters
	initiator uint64 // the initiator's Remote.id, or 0

	mu     sync.Mutex // held while region memory is touched; taken before the table's lock
	fenced bool

	conn    *connection
	in      receiver
	out     sender
	gate    writeGate
	storing bool // the current step is a part of a write
	entries []entry
	bytes   int // the total length of entries
	sources []uint64
	probe   leaseProbe
	stage   regionStage
	reply   [paddedReplyBytes]byte
	spin    time.Duration
}

// errRevoked breaks a lane whose region is revoked in the middle of a payload. The initiator repeats the slice, and then gets statusKey.
var errRevoked = errors.New("a region was revoked during a request")

func (x *session) fence() {
	x.mu.Lock()
	x.fenced = true
	x.mu.Unlock()
	abort(x.socket)
}

func (x *session) run(conn *connection) error {
	x.conn = conn
	defer x.stage.release()
	x.in.pipe, x.in.checksum, x.out.pipe, x.out.checksum = conn.pipe, conn.checksum, conn.pipe, conn.checksum
	for {
		r, err := x.readRequest()
		if err != nil {
			return err
		}
		switch r.kind {
		case kindRead:
			err = x.read()
		case kindWrite:
			err = x.write()
		case kindPull:
			err = x.pull()
		case kindFence:
			x.server.fence(r.lane)
			err = x.answer(statusOK, 0)
		}
		if err != nil {
			return err
		}
	}
}

func (x *session) readRequest() (r request, err error) {
	idleSince := now()
	if x.in.idle() && x.spin > 0 {
		if err := x.conn.pipe.waitRecv(x.spin); err != nil {
			return r, err
		}
	}
	b, err := x.await(requestBytes)
	if err != nil {
		return r, err
	}
	size, err := requestSize(b)
	if err == nil {
		b, err = x.await(size)
	}
	if err != nil {
		return r, err
	}
	r, x.entries, err = parseRequest(b, x.entries[:0])
	x.in.consume(size)
	x.bytes, x.spin = 0, 0
	for i := range x.entries {
		x.bytes += int(x.entries[i].length)
	}
	t := now()
	if x.bytes <= spinBytes && t-idleSince < 4*requestSpin {
		x.spin = requestSpin
	}
	x.storing = r.kind == kindWrite || r.kind == kindPull
	if r.kind != kindFence {
		x.gate.begin(r.lane, t)
	}
	putTime(x.reply[:x.conn.replySize], t)
	return r, err
}

func (x *session) await(n int) ([]byte, error) {
	for {
		if b, err := x.in.peek(n); b != nil || err != nil {
			return b, err
		}
		if err := x.conn.pipe.waitRecv(0); err != nil {
			return nil, err
		}
	}
}

// resolve adds the memory of the entries to list. If it refuses an entry, it returns the status and that entry's index. If any entry is on
// a GPU, list gets the buffer of x.stage instead.
func (x *session) resolve(list *buffers, need device.Access) (status, int) {
	x.stage.release()
	x.server.table.RLock()
	defer x.server.table.RUnlock()
	for i := range x.entries {
		e := &x.entries[i]
		b, err := x.server.table.Resolve(e.key, e.offset, e.extent, need)
		if err == nil && x.server.faulted.Load() && x.server.table.GPU(e.key) == nil && !region.Accessible(b[:e.length], need == device.RemoteWrite) {
			err = errFault
		}
		if err != nil {
			list.reset()
			return statusOf(err), i
		}
		list.add(b[:e.length])
	}
	if gpu.Loaded() {
		return x.server.gpuStatus(x.stage.replace(list, x.entries, x.server.table)), 0
	}
	return statusOK, 0
}

// guarded runs a step that accesses the memory of the entries, unless the session is fenced, one of the keys has been revoked, or
// the initiator may have given up a write.
func (x *session) guarded(step func() (bool, error)) (bool, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.fenced {
		return false, net.ErrClosed
	}
	x.server.table.RLock()
	defer x.server.table.RUnlock()
	for i := range x.entries {
		if key := x.entries[i].key; i == 0 || key != x.entries[i-1].key {
			if _, err := x.server.table.Resolve(key, 0, 0, 0); err != nil {
				return false, errRevoked
			}
		}
	}
	if x.storing || x.gate.expires {
		t := now()
		if x.storing && !x.gate.admits(t) {
			return false, errAbandoned
		}
		x.gate.renew(t)
	}
	return step()
}

func (x *session) read() error {
	x.out.start(putReply(x.reply[:x.conn.replySize], statusOK, 0))
	if s, index := x.resolve(&x.out.payload, device.RemoteRead); s != statusOK {
		return x.answer(s, index)
	}
	switch s, err := x.moveStage(device.Read); {
	case err != nil:
		return err
	case s != statusOK:
		return x.answer(s, 0)
	}
	x.counters.Read.Add(uint64(x.bytes))
	return x.send()
}

// moveStage fills x.stage from the regions or empties it into them, if the request uses it.
func (x *session) moveStage(op device.Op) (s status, err error) {
	if x.stage.buffer != nil {
		_, err = x.guarded(func() (bool, error) {
			s = x.server.gpuStatus(x.stage.move(op))
			return true, nil
		})
	}
	return s, err
}

// landed completes and answers a write whose payload has arrived.
func (x *session) landed() error {
	s, err := x.moveStage(device.Write)
	if err != nil {
		return err
	}
	if s == statusOK {
		x.counters.Written.Add(uint64(x.bytes))
	}
	return x.answer(s, 0)
}

func (x *session) write() error {
	x.in.expect(x.bytes)
	s, index := x.resolve(&x.in.payload, device.RemoteWrite)
	for x.in.missing > 0 {
		var moved bool
		var err error
		if s == statusOK {
			moved, err = x.guarded(x.in.step)
		} else {
			moved, err = x.in.skip()
		}
		if err == nil && !moved {
			err = x.conn.pipe.waitRecv(0)
		}
		if err != nil {
			return err
		}
	}
	if _, err := x.await(trailerBytes); err != nil {
		return err
	}
	if _, intact, _ := x.in.finish(); s == statusOK && !intact {
		s = statusChecksum
	}
	if s == statusOK {
		return x.landed()
	}
	return x.answer(s, index)
}

func (x *session) pull() error {
	if x.conn.source == nil {
		return fmt.Errorf("%w: a pull without access to the initiator's memory", errCorrupt)
	}
	x.in.expect(0)
	if s, index := x.resolve(&x.in.payload, device.RemoteWrite); s != statusOK {
		return x.answer(s, index)
	}
	_, err := x.guarded(func() (bool, error) { return true, x.gather() })
	x.in.payload.reset()
	switch {
	case errors.Is(err, cma.ErrFault):
		return x.answer(statusFault, 0)
	case err != nil:
		return err
	}
	return x.landed()
}

// gather copies the entries of a pull from the initiator, through a mapping if it has offered one.
func (x *session) gather() error {
	dst, offered := x.in.payload.rest(), &x.server.offered
	if x.initiator != 0 && offered.has(x.entries, x.initiator) {
		if err := x.conn.source.Gather(nil, nil); err != nil { // an empty read fails if the initiator has withdrawn its permit
			return err
		}
		if offered.gather(dst, x.entries, x.initiator, &x.probe, &x.gate) {
			return nil
		}
	}
	x.sources = x.sources[:0]
	for i := range x.entries {
		x.sources = append(x.sources, x.entries[i].source)
	}
	return x.conn.source.Gather(dst, x.sources)
}

// answer sends a reply that has no payload.
func (x *session) answer(s status, index int) error {
	x.entries, x.storing = x.entries[:0], false
	x.out.start(putReply(x.reply[:x.conn.replySize], s, index))
	return x.send()
}

func (x *session) send() error {
	for !x.out.done() {
		moved, err := x.guarded(x.out.step)
		if err == nil && !moved {
			err = x.conn.pipe.waitSend()
		}
		if err != nil {
			return err
		}
	}
	x.out.start(nil)
	x.stage.release()
	return x.conn.pipe.flush()
}
