package rma

import (
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// peerSession is the target's end of a peer lane.
type peerSession struct {
	server   *Server
	control  peerControl
	counters *Counters

	mu     sync.Mutex // held while region memory is touched; taken before the table's lock
	fenced bool

	gate     writeGate
	entries  []entry
	regions  regionParts
	outboxes outboxes
}

func newPeerSession(s *Server, c *net.UnixConn, counters *Counters) *peerSession {
	return &peerSession{server: s, control: newPeerControl(c), counters: counters, gate: newWriteGate(c)}
}

func (x *peerSession) fence() {
	x.mu.Lock()
	x.fenced = true
	x.mu.Unlock()
	x.hangUp()
}

// hangUp shuts the connection down. The initiator can observe that as soon as hangUp returns, even if a forked child holds the socket.
func (x *peerSession) hangUp() {
	_ = x.control.socket.CloseWrite()
	abort(x.control.socket)
}

func (x *peerSession) free() {
	x.server.exports.forget(x)
	x.outboxes.free()
}

func (x *peerSession) run(id uint64) error {
	if _, err := x.control.conn.Write(hello{flags: flagPeer, words: [4]uint64{2: id}}.encode()); err != nil {
		return err
	}
	for err := x.control.conn.SetDeadline(time.Time{}); ; {
		var m peerMessage
		if err == nil {
			m, err = x.control.receive()
		}
		if err != nil {
			return err
		}
		err = x.answer(&m)
		m.close()
	}
}

// answer performs a request. Its error ends the session.
func (x *peerSession) answer(m *peerMessage) error {
	switch m.first {
	case peerDescribe:
		if key, allowLegacy := (device.Key{ID: m.U64(), Secret: m.U64()}), m.Bool(); m.Complete() {
			return x.describe(key, allowLegacy && legacyIPC())
		}
	case peerStage:
		return x.move(device.Read, m)
	case peerPull:
		return x.move(device.Write, m)
	case peerExport:
		if id := m.U8(); m.Complete() && int(id) < len(x.outboxes.own) {
			x.control.start(uint8(peerOK))
			return x.control.send(x.outboxes.file(id))
		}
	case peerFence:
		if lane := m.U64(); m.Complete() {
			x.server.fence(lane)
			x.control.start(uint8(peerOK))
			return x.control.send()
		}
	}
	return errControl
}

func (x *peerSession) describe(key device.Key, allowLegacy bool) error {
	about, files, err := x.export(key, allowLegacy)
	defer closeFiles(files[:]...)
	if err != nil {
		x.control.start(uint8(peerRefused))
	} else {
		about.append(x.control.start(uint8(peerOK)))
	}
	return x.control.send(files[:]...)
}

// export describes a region, and prepares it to be read in place if that is possible.
func (x *peerSession) export(key device.Key, allowLegacy bool) (about description, files [2]int, err error) {
	table, files := x.server.table, [2]int{noFile, noFile}
	table.RLock()
	defer table.RUnlock()
	b, access, err := table.Lookup(key)
	if err != nil || table.GPU(key) == nil {
		return about, files, err
	}
	d := table.GPU(key)
	about = description{placement: staged, access: access, size: uint64(len(b)), uuid: d.UUID}
	if access&device.RemoteRead == 0 {
		return about, files, nil
	}
	if m, offset := gpu.Owner(b); m != nil {
		if e, err := m.Export(); err == nil {
			files = [2]int{duplicate(e.FD), duplicate(e.Lifeline)} // duplicate them, because m may be closed once the key is revoked
			if !slices.Contains(files[:], noFile) {
				about.placement, about.id, about.offset, about.total = shared, e.ID, uint64(offset), uint64(len(m.Bytes))
			}
		}
	} else if allowLegacy {
		if handle, offset, err := d.ExportIPC(b); err == nil {
			about.placement, about.handle, about.offset, about.total = legacy, handle, uint64(offset), uint64(offset+len(b))
		}
	}
	if about.placement != staged {
		x.server.exports.add(key, x)
	}
	return about, files, nil
}

// move serves one round. For a read, it copies the entries into an outbox of this end. For a write, it copies them out of the initiator's.
func (x *peerSession) move(op device.Op, m *peerMessage) error {
	half, id := m.U8(), uint8(0)
	if half > 1 {
		return errControl
	}
	if op == device.Write {
		id = m.U8()
	}
	entries, bytes, err := parsePeerEntries(&m.Decoder, x.entries[:0])
	x.entries = entries
	if err != nil {
		return err
	}
	id, status, failure := x.copyEntries(op, id, half, m.fd)
	e := x.control.start(uint8(status))
	switch {
	case status == peerFailed:
		e.Text(failure.Error())
	case status == peerOK && op == device.Read:
		e.U8(id)
		x.counters.Read.Add(bytes)
	case status == peerOK:
		x.counters.Written.Add(bytes)
	}
	return x.control.send()
}

func (x *peerSession) copyEntries(op device.Op, id, half uint8, fd int) (_ uint8, _ peerStatus, err error) {
	table := x.server.table
	x.mu.Lock()
	defer x.mu.Unlock()
	table.RLock()
	defer table.RUnlock()
	defer x.regions.reset()
	if op == device.Write && !x.gate.admits(now()) {
		return 0, peerRefused, nil
	}
	for _, e := range x.entries {
		b, err := table.Resolve(e.key, e.offset, e.extent, device.RemoteRead<<op)
		if err != nil || x.fenced || table.GPU(e.key) == nil {
			return 0, peerRefused, nil
		}
		x.regions.parts = append(x.regions.parts, regionPart{b[:e.length], table.GPU(e.key)})
	}
	var box *gpu.Memory
	if name := (importedOutbox{id, x.regions.parts[0].gpu}); op == device.Read {
		if id, err = x.outboxes.on(name.gpu); err == nil {
			box = x.outboxes.own[id].Memory
		}
	} else {
		box = x.outboxes.theirs[name]
		if box == nil && fd == noFile {
			return 0, peerNeedsFile, nil
		}
		if box == nil {
			box, err = x.outboxes.adopt(name, fd)
		}
	}
	if err == nil {
		if !slices.ContainsFunc(x.regions.parts, func(p regionPart) bool { return p.gpu != box.Device }) {
			x.regions.copier.OnGPU()
		}
		err = x.regions.copyPacked(op, halfOf(box, half))
	}
	if err != nil {
		return 0, peerFailed, err
	}
	return id, peerOK, nil
}

// exports lists, for each key, the sessions whose initiators read that region in place. Revoking the key ends those sessions, as it ends an
// RDMA connection. An initiator validates each read by checking that its connection is still open. If it is not, the initiator reconnects
// and asks about its keys again.
type exports struct {
	any      atomic.Bool
	mu       sync.Mutex
	sessions map[device.Key][]*peerSession
}

// add records that session x has exported k. The caller holds the table's lock, so a revocation cannot miss the entry.
func (e *exports) add(k device.Key, x *peerSession) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.any.Swap(true) {
		e.sessions = map[device.Key][]*peerSession{}
	}
	if !slices.Contains(e.sessions[k], x) {
		e.sessions[k] = append(e.sessions[k], x)
	}
}

func (e *exports) revoke(k device.Key) {
	if !e.any.Load() {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, x := range e.sessions[k] {
		x.hangUp()
	}
	delete(e.sessions, k)
}

func (e *exports) forget(x *peerSession) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for k, list := range e.sessions {
		e.sessions[k] = slices.DeleteFunc(list, func(other *peerSession) bool { return other == x })
	}
}
