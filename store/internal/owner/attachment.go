package owner

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/rpc"
	"github.com/serry-project/serry/store/internal/session"
)

const (
	// lingerTime is how long the connection outlasts its session, so that the last commands of a dead master are still read.
	lingerTime  = time.Second
	reportBatch = 4096 // a report waits for the socket after this many pieces
	// A master drops a silent former owner of a disk within about 2 seconds. If it answers Busy for longer, the disk is a copy of a mounted
	// one.
	maxRefusals  = 16
	refusalPause = 250 * time.Millisecond
)

// attachment is a tier's connection to one master.
type attachment struct {
	owner   *Owner
	tier    *tier
	session *session.Session
	conn    *rpc.Conn
	out     *rpc.Outbox
	fetches fetches
	syncer  syncer
	command protocol.Message
	scratch codec.Encoder
	added   bool // an Add on this connection has started the last range of tier.settled

	sessionEnd atomic.Int64 // the host.Nanotime at which the session ended, or 0

	unmounts []chan struct{} // one for each unanswered Unmount, in order; closed when the master answers
}

// attach mounts all segments, and runs the master's commands until the connection ends.
func (t *tier) attach(s *session.Session) error {
	o := t.owner
	dialling, cancel := context.WithTimeout(t.ctx, s.TTL())
	conn, err := s.Open(dialling, protocol.StreamOwner)
	cancel()
	if err != nil {
		return err
	}
	defer conn.Free()
	for _, ctx := range []context.Context{t.ctx, s.Context()} {
		defer context.AfterFunc(ctx, func() { time.AfterFunc(lingerTime, func() { _ = conn.Close() }) })()
	}
	a := &attachment{owner: o, tier: t, session: s, conn: conn, out: rpc.NewOutbox(conn)}
	defer context.AfterFunc(s.Context(), func() { a.sessionEnd.Store(host.Nanotime()) })()
	a.fetches.init(a)
	a.syncer.attachment = a
	t.mu.Lock()
	t.attached.Store(a)
	t.maySave, t.mayEvict = s.Supports(protocol.MinorDrains), s.Evicts()
	for _, segment := range append([]*Segment(nil), t.segments...) {
		a.mount(segment)
	}
	t.mu.Unlock()
	a.out.Flush()
	if t.disk == nil {
		o.health.sendAll()
	}
	err = a.serve()
	_ = conn.Close()
	a.syncer.running.Wait()
	t.mu.Lock()
	defer t.mu.Unlock()
	a.endTenure()
	a.fetches.stop(nil)
	a.flushDeletes()
	for _, answered := range a.unmounts {
		close(answered)
	}
	t.attached.Store(nil)
	return err
}

func (a *attachment) send(m protocol.Message) { a.out.Send(&m) }

func (a *attachment) serve() error {
	var limit time.Time
	for {
		if ttl := a.session.TTL(); time.Until(limit) < 3*ttl { // a live master sends a Sync much more often
			limit = time.Now().Add(4 * ttl)
			_ = a.conn.SetReadDeadline(limit)
		}
		_, body, err := a.conn.ReadFrame()
		if err != nil {
			for _, body := range a.conn.HeldBack() {
				a.runAll(body)
			}
			return err
		}
		if !a.runAll(body) {
			return rpc.ErrFrame
		}
	}
}

// runAll runs the commands of a frame, and reports whether they were well-formed.
func (a *attachment) runAll(body []byte) bool {
	defer a.out.Flush()
	received := host.Nanotime()
	a.tier.mu.Lock()
	defer a.tier.mu.Unlock()
	d := codec.Decoder{Rest: body}
	for len(d.Rest) > 0 && !d.Bad {
		a.command.Decode(&d)
		if !d.Bad {
			a.run(&a.command)
		}
	}
	a.fetches.launch()
	a.extendTenure(received)
	return !d.Bad
}

func (a *attachment) run(m *protocol.Message) {
	o := a.owner
	if m.Op != protocol.Fetch {
		a.fetches.launch()
	}
	if m.Op == protocol.Sync {
		if a.tier.disk != nil {
			a.syncer.ask(a.tier.disk, m.Number)
		} else {
			a.send(protocol.Message{Op: protocol.Synced, Number: m.Number})
		}
		return
	}
	if m.Op == protocol.Settled && a.added {
		a.tier.settled[len(a.tier.settled)-1].last = m.Number
		return
	}
	if m.Op == protocol.Unmounted && len(a.unmounts) > 0 {
		close(a.unmounts[0])
		a.unmounts = a.unmounts[1:]
		return
	}
	var s *Segment
	for _, candidate := range a.tier.segments {
		if candidate.ID() == m.Segment {
			s = candidate
		}
	}
	switch {
	case s == nil: // the segment was withdrawn, and the master has not seen the Unmount yet
	case m.Op == protocol.Accept:
		a.noteAccepted(s)
		a.report(s, m.Pool)
	case m.Op == protocol.Reject:
		a.startAnew(s, m.Pool)
	case m.Op == protocol.Outdated:
		a.refuse(s, fmt.Errorf("%w: %s is an older copy of a disk of this pool, and may hold values that were removed; put the newest "+
			"copy back, or %s to start empty", protocol.ErrUnknownDisk, s.dir, s.howToErase()))
	case m.Op == protocol.Halted:
		a.refuse(s, fmt.Errorf("%w; restart it with the newest copy, as its log explains", protocol.ErrStale))
	case m.Op == protocol.Revise:
		a.revise(s, m.Number)
	case m.Op == protocol.Ready:
		s.refusals, s.mounting = 0, false
		s.finishMount(nil)
		o.health.clear(s.dir)
	case m.Op == protocol.Busy:
		a.mountLater(s)
	case m.Op == protocol.Drop:
		a.fetches.cancel(s, m.Piece.PieceID)
		s.drop(m.Piece.PieceID)
	case m.Op == protocol.Fetch:
		a.fetches.add(s, m)
	case m.Op == protocol.Drained:
		s.drained = true
	case s.volume != nil: // the remaining commands apply only to memory; a disk verifies every read
	case m.Op == protocol.Add:
		s.add(&m.Piece, &a.scratch)
		if !a.added { // versions only increase, so all from this one on come from this master
			a.added, a.tier.settled = true, append(a.tier.settled, versionRange{first: m.Piece.Version})
		}
	case m.Op == protocol.Verify:
		if p, ok := s.pieces.find(m.Piece.PieceID); ok && !s.intact(&p) {
			a.damaged(s, p, protocol.ErrCorrupt)
		}
	case m.Op == protocol.Fence:
		if err := s.register(o.cfg.Engine); err != nil {
			a.tier.fail(s, err)
		} else {
			a.send(protocol.Message{Op: protocol.Fenced, Segment: m.Segment, Key: s.key})
		}
	}
}

func (a *attachment) damaged(s *Segment, p protocol.Piece, why error) {
	a.owner.cfg.Log.Warn("dropping a corrupt replica from the store", "key", fmt.Sprintf("%.200s", p.Key), "disk", s.dir, "reason", why)
	a.send(protocol.Message{Op: protocol.Damaged, Segment: s.ID(), Piece: p})
}

// flushDeletes makes the drops from a disk durable, because the next master may have no record of them.
func (a *attachment) flushDeletes() {
	if s := a.tier.disk; s != nil && !s.released {
		if err := s.volume.Flush(); err != nil {
			a.tier.fail(s, err)
		}
	}
}

// mount offers a segment to the master. If an earlier master has had the segment's access key, mount replaces it first, because the new
// master does not know that master's puts and leases.
func (a *attachment) mount(s *Segment) {
	cfg := &a.owner.cfg
	info := protocol.MountInfo{Name: cfg.Name, Engine: cfg.Engine.Addr(), Disk: s.volume != nil, Size: uint64(len(s.memory)), Drained: s.drained}
	if info.Disk {
		info.Size, info.Device = s.volume.Capacity(), s.volume.OnDevice()
	} else if s.published {
		if err := s.register(cfg.Engine); err != nil {
			a.tier.fail(s, err)
			return
		}
	}
	s.published = true
	a.noteOffered(s)
	a.send(protocol.Message{Op: protocol.Mount, Segment: s.ID(), Pool: s.pool, Mount: info, Key: s.key, Number: s.revision})
	if info.Disk && a.session.Supports(protocol.MinorDisks) {
		a.send(protocol.Message{Op: protocol.Located, Segment: s.ID(), Disk: protocol.DiskHealth{Path: s.dir}})
	}
}

// revise remembers a revision of the master's state. A disk that cannot store it keeps an earlier one, which the master accepts. A disk is
// flushed first, so that no copy of it can have both this revision and a piece that was dropped earlier.
func (a *attachment) revise(s *Segment, revision uint64) {
	if s.volume == nil {
		s.revision = revision
	} else if s.volume.Flush() == nil && s.volume.SetRevision(revision) == nil {
		s.revision = revision
		a.send(protocol.Message{Op: protocol.Revised, Segment: s.ID(), Number: revision})
	}
}

// refuse handles a mount that the master has refused, and leaves the segment's contents unchanged. A segment that has been in use before is
// offered to the next master again.
func (a *attachment) refuse(s *Segment, err error) {
	if !s.finishMount(err) {
		a.owner.cfg.Log.Error("the store's master has refused a segment", "reason", err)
		if s.volume != nil && !errors.Is(err, protocol.ErrStale) {
			a.owner.ReportUnusable(s.dir, err)
		}
	}
}

func (a *attachment) mountLater(s *Segment) {
	s.refusals++
	if s.refusals > maxRefusals {
		a.tier.fail(s, fmt.Errorf("%w: the disk %s is in the pool already, through another client; if it is a copy, delete it", protocol.ErrInvalid, s.dir))
		return
	}
	time.AfterFunc(refusalPause, func() {
		a.tier.mu.Lock()
		defer a.tier.mu.Unlock()
		if a.tier.attached.Load() == a && !s.released {
			a.mount(s)
			a.out.Flush()
		}
	})
}

func (a *attachment) report(s *Segment, pool protocol.ID) {
	if s.volume != nil && s.pool != pool {
		if err := s.volume.SetPool(pool); err != nil {
			a.tier.fail(s, err)
			return
		}
	}
	s.pool = pool
	m := protocol.Message{Op: protocol.Holds, Segment: s.ID()}
	for m.Piece = range s.all() {
		m.Piece.Replaces = m.Piece.Replaces || s.volume != nil && m.Piece.AlwaysSaved()
		a.out.Send(&m)
		if a.tier.progress.Add(1)%reportBatch == 0 && !a.out.Drain() {
			return
		}
	}
	if s.volume != nil && !a.awaitMemory() {
		return
	}
	s.joinedAt = s.offeredAt
	a.send(protocol.Message{Op: protocol.Mounted, Segment: s.ID()})
}

// startAnew handles a Reject. The master has no record of the removals that the segment has missed, so the segment is emptied and mounted
// under a new ID. A master of another pool may merely have started without its state. It gets no disk that holds objects, and no
// memory while that holds a hard pin.
func (a *attachment) startAnew(s *Segment, pool protocol.ID) {
	o := a.owner
	switch {
	case s.volume == nil && pool != s.pool && a.tier.holdsPins(s.pool):
		a.refuse(s, fmt.Errorf("the memory of %s holds hard pins of the pool %s, but the master runs the pool %s; start the master with "+
			"its former state directory or etcd, or restart this owner to give them up and start empty", o.cfg.Name, s.pool, pool))
		return
	case s.empty():
	case pool == s.pool:
		o.cfg.Log.Warn("emptying a segment that the store's master had given up", "name", o.cfg.Name, "disk", s.dir)
	case s.volume == nil:
		o.cfg.Log.Warn("emptying a segment, because the store's master has lost its state and started a new pool", "name", o.cfg.Name)
	default:
		a.refuse(s, fmt.Errorf("%w: %s holds objects of the pool %s, but the master runs the pool %s; start the master with its former "+
			"state directory or etcd, or %s to start empty", protocol.ErrUnknownDisk, s.dir, s.pool, pool, s.howToErase()))
		return
	}
	if err := s.reset(); err != nil {
		a.tier.fail(s, err)
		return
	}
	a.mount(s)
}
