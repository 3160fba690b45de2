package rma

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/nvlink"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/region"
)

// errNoPeerAccess is the outcome of a slice that the peer lane cannot move. Another lane then moves it, or reports why it is refused.
var errNoPeerAccess = errors.New("no peer access")

// peerLane copies between the GPUs of two processes on one host, over NVLink or PCIe. It reads shared regions in place. For other memory,
// the side that has the data copies it into its outbox, and the other side copies it from there. A process therefore writes only its own
// memory, and maps only memory that stays valid after its owner's death.
//
// The lane's goroutine performs one slice at a time, and holds the guard of the slice's queue while it waits for the GPU.
type peerLane struct {
	*lane
	*peerConnection

	answers chan peerMessage
	reader  sync.WaitGroup

	// Guarded by lane.sending:
	entries  []entry
	rounds   [2]round
	outboxes outboxes
	copier   gpucopy.Copier

	regions peerRegions

	probing sync.Mutex
	probe   func(fd uintptr)
	hungUp  bool
}

// peerConnection is a peer lane's transport after the setup.
type peerConnection struct {
	control peerControl
	raw     syscall.RawConn
	laneID  uint64
}

func openPeer(c net.Conn) (*peerConnection, error) {
	theirs, err := exchange(c, hello{flags: flagPeer})
	if err != nil {
		return nil, err
	}
	socket, ok := c.(*net.UnixConn)
	if !ok || theirs.flags&flagPeer == 0 {
		return nil, errors.New("the peer's version of serry does not share GPU memory")
	}
	raw, err := socket.SyscallConn()
	return &peerConnection{newPeerControl(socket), raw, theirs.words[2]}, errors.Join(err, c.SetDeadline(time.Time{}))
}

func newPeerLane(r *Remote, p *path, c *peerConnection) *lane {
	l := &peerLane{lane: newLane(r, p, c.laneID, "cuda"), peerConnection: c, answers: make(chan peerMessage)}
	l.carrier, l.pacer = l, pacer{local: true, peer: true}
	l.probe = func(fd uintptr) { l.hungUp = isReadable(fd) }
	l.reader.Go(l.readAnswers)
	return l.lane
}

func (l *peerLane) close()                     { abort(l.control.conn) }
func (l *peerLane) receive(bool) (bool, error) { return true, nil }

func (l *peerLane) free() {
	l.reader.Wait()
	l.regions.free()
	l.outboxes.free()
}

// readAnswers passes the target's answers to the lane. It also ends an idle lane when the target hangs up, so that the lane's mappings do
// not keep the target's memory allocated.
func (l *peerLane) readAnswers() {
	defer bug.Caught()
	for {
		m, err := l.control.receive()
		if err != nil {
			l.remote.broken(l.lane, err)
			return
		}
		select {
		case l.answers <- m:
		case <-l.ended:
			m.close()
			return
		}
	}
}

// call sends the request that was started, and waits for the answer.
func (l *peerLane) call() (peerMessage, error) {
	if err := l.control.send(); err != nil {
		return noMessage, err
	}
	return l.answer()
}

func (l *peerLane) answer() (peerMessage, error) {
	select {
	case m := <-l.answers:
		l.steps.Add(1)
		return m, nil
	case <-l.ended:
		return noMessage, net.ErrClosed
	}
}

func (l *peerLane) send(bool) (done bool, err error) {
	for {
		s, q, epoch := l.remote.nextUnsent(l.lane)
		if s == nil {
			return true, nil
		}
		t := peerTask{slice: s, queue: q, epoch: epoch, list: &l.unsent}
		if q == nil {
			err = l.fence(s.fence)
		} else {
			err = l.perform(&t)
		}
		if err != nil {
			return false, err
		}
		l.remote.finish(l.lane, t.list, t.outcome)
	}
}

func (l *peerLane) fence(lane uint64) error {
	l.control.start(peerFence).U64(lane)
	m, err := l.call()
	m.close()
	return err
}

// peerTask is the slice that a peer lane is performing. Functions that take a peerTask return only errors that break the lane, and store
// the slice's own error in outcome.
type peerTask struct {
	*slice
	queue   *queue
	epoch   uint64
	list    *sliceList // the lane's list that holds the slice
	remote  [16]byte   // the UUID of the GPU of its first region
	outcome error
}

// enter takes the guard of the task's queue, unless the task has failed or was drained.
func (t *peerTask) enter() bool { return t.outcome == nil && t.queue.enter(t.epoch) }

func (l *peerLane) perform(t *peerTask) error {
	if !t.enter() {
		return nil
	}
	l.entries = t.appendEntries(l.entries[:0], false)
	t.queue.leave()
	inPlace := t.op == device.Read
	for i, e := range l.entries {
		r, err := l.describe(e.key, t.gpu)
		if err != nil {
			return err
		}
		if r == nil || r.placement == inHostMemory || region.Check(r.size, r.access, e.offset, e.extent, device.RemoteRead<<t.op) != nil {
			t.outcome = errNoPeerAccess
			return nil
		}
		if now() < l.regions.barred[gpuPair{t.gpu, r.uuid}] {
			t.outcome, t.barred = errNoPeerAccess, true
			return nil
		}
		inPlace = inPlace && r.bytes != nil
		if i == 0 {
			t.remote = r.uuid
		}
	}
	if inPlace {
		return l.readInPlace(t)
	}
	return l.moveStaged(t)
}

// describe returns the description of a target's region, and asks the target if it is not cached. It returns nil if the key is not valid.
func (l *peerLane) describe(key device.Key, local *gpu.Device) (*peerRegion, error) {
	if r := l.regions.find(key, local); r != nil {
		return r, nil
	}
	e := l.control.start(peerDescribe)
	e.U64(key.ID)
	e.U64(key.Secret)
	e.Bool(legacyIPC())
	m, err := l.call()
	defer m.close()
	if err != nil || peerStatus(m.first) != peerOK {
		return nil, err
	}
	about, err := parseDescription(&m.Decoder)
	if err != nil {
		return nil, err
	}
	r := l.regions.add(l, key, local, about)
	if r.placement == inHostMemory {
		return r, nil
	}
	if why := nvlink.PeerAccess(local, r.uuid); why != nil {
		l.bar(gpuPair{local, r.uuid}, math.MaxInt64, why)
	} else if err := r.open(local, &m); err != nil {
		l.remote.options.Log.Warn("cannot map a peer's GPU memory; staging it, which is slower", "peer", l.remote.route.Peer, "error", err)
	}
	return r, nil
}

// bar disables peer copies between two GPUs until the given time. Their slices then use RDMA adapters or host memory.
func (l *peerLane) bar(pair gpuPair, until time.Duration, why error) {
	if _, again := l.regions.barred[pair]; !again {
		level := slog.LevelInfo
		if until != math.MaxInt64 { // an unexpected failure, and not a limit of the hardware or a setting
			level = slog.LevelWarn
			if gpu.ByUUID(pair.remote) == nil {
				why = fmt.Errorf("CUDA_VISIBLE_DEVICES hides the peer's GPU; show each process all GPUs of the host: %w", why)
			}
		}
		l.remote.options.Log.Log(context.Background(), level, "staging GPU memory through the host", "peer", l.remote.route.Peer,
			"gpu", pair.local.String(), "reason", why)
	}
	l.regions.barred[pair] = until
}

// giveBack ends a task whose peer access has failed, so that another lane repeats it, and bars its GPUs for peerBackoff.
func (l *peerLane) giveBack(t *peerTask, why error) {
	l.bar(gpuPair{t.gpu, t.remote}, now()+peerBackoff, why)
	t.outcome, t.barred = errNoPeerAccess, true
}

// revoked reports whether the target has hung up, which it does before Revoke returns for a key that it has exported. An unread answer also
// makes the socket readable, so the result is exact only on the lane's own goroutine.
func (l *peerLane) revoked() bool {
	l.probing.Lock()
	defer l.probing.Unlock()
	return l.raw.Control(l.probe) != nil || l.hungUp
}

// readInPlace copies directly from the mapped regions, without involving the target's process.
func (l *peerLane) readInPlace(t *peerTask) error {
	if l.revoked() {
		return errRevoked
	}
	if !t.enter() {
		return nil
	}
	defer t.queue.leave()
	l.copier.OnGPU()
	t.each(func(request, offset int, local []byte) {
		r := &t.work.requests[request]
		if from := l.regions.find(r.Key, t.gpu); from != nil {
			l.copier.Copy(t.gpu, local, from.bytes[r.Offset+uint64(offset):][:len(local)])
		} else { // a later key of this slice has replaced it in the cache
			t.outcome = errNoPeerAccess
		}
	})
	if err := l.copier.Wait(); errors.Is(err, gpu.ErrSticky) || errors.Is(err, context.DeadlineExceeded) {
		t.outcome = err
	} else if err != nil { // the driver refuses copies from such a mapping
		l.giveBack(t, err)
	}
	if l.revoked() { // the memory may have had another owner during the copy
		t.each(func(_, _ int, local []byte) { l.copier.Zero(t.gpu, local) })
		return errors.Join(errRevoked, l.copier.Wait())
	}
	l.steps.Add(1)
	if t.outcome == nil {
		l.regions.find(l.entries[0].key, t.gpu).readSucceeded.Store(true)
	}
	return nil
}

// usesRailsWithinHost reports whether slices between two GPUs of this host that lack peer access should use the rails. With GPUDirect RDMA,
// the adapters are faster than copies through host memory.
func (p *pool) usesRailsWithinHost() bool {
	if p.set == nil || len(p.remote.route.Network) == 0 || p.inUse() != sameHost {
		return false
	}
	if first := p.all[1]; !p.asked { // the first dial of a network path asks for the peer's ports
		p.startDial(first)
		return !first.down()
	}
	return p.railsUp() != 0
}
