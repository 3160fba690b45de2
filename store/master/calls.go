package master

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/rpc"
	"github.com/serry-project/serry/store/internal/setting"
)

const (
	// pollTime is how long a connection busy-polls for the next request while requests arrive back to back.
	pollTime = 100 * time.Microsecond
	// settleTime is the minimum time that a request waits for its change to become final, even if the caller's deadline is sooner.
	settleTime = 400 * time.Millisecond
)

var errMalformed = fmt.Errorf("%w: malformed request", protocol.ErrInvalid)

// connection answers the calls on one connection of a client. Its buffers are reused from call to call.
type connection struct {
	leader   *leader
	host     uint64
	opened   *catalog.Client // the session that Hello opened here; it ends with this connection
	task     *task           // the latest long-running query
	header   protocol.Header
	deadline time.Time
	in       codec.Decoder
	out      codec.Encoder

	put     catalog.Put // put.Keys holds the keys of any request, not only of a put
	groups  [][]byte
	endings []catalog.Ending
	numbers []uint64
}

func (l *leader) serveCalls(s *peernet.Stream) {
	conn := rpc.NewConn(s.Conn)
	defer conn.Free()
	if !l.refusals.admits(s, l.cfg.Log) || conn.OfferMailboxes(s) != nil {
		return
	}
	x := &connection{leader: l, host: hostOf(s)}
	defer x.close()
	for busy := false; ; {
		idleSince := host.Nanotime()
		if busy {
			conn.Poll(pollTime)
		}
		method, body, err := conn.ReadFrame()
		if err != nil {
			return
		}
		// Poll only if this connection also sent the master's previous request. Otherwise polling would delay the other connections.
		busy = l.served.Swap(x) == x && host.Nanotime()-idleSince < int64(2*pollTime)
		status := x.answer(protocol.Method(method), body)
		// A master whose etcd lease has expired must not answer, because a new leader may have changed what it has just read.
		if !l.journal.Valid() || conn.WriteFrame(uint8(status), x.out) != nil {
			return
		}
	}
}

func (x *connection) close() {
	if x.task != nil {
		x.task.cancel()
	}
	if x.opened != nil {
		_ = x.leader.with(func(c *catalog.Catalog) { c.Clients.Close(x.opened) })
	}
}

func (x *connection) answer(method protocol.Method, body []byte) protocol.Status {
	x.in = codec.Decoder{Rest: body}
	x.header.Decode(&x.in)
	x.deadline = time.Now().Add(x.header.Timeout)
	rpc.Start(&x.out)
	var err error
	switch method {
	case protocol.Heartbeat:
		err = x.heartbeat()
	case protocol.Exist, protocol.Prefetch, protocol.Lookup, protocol.Remove:
		err = x.keyed(method)
	case protocol.NamePrompt:
		err = x.namePrompt()
	case protocol.Begin:
		err = x.begin()
	case protocol.Refresh:
		err = x.refresh()
	case protocol.Commit:
		err = x.commit()
	default:
		err = x.query(method)
	}
	if err != nil {
		rpc.Start(&x.out)
		x.out = append(x.out, err.Error()...)
	}
	return protocol.StatusOf(err)
}

// withSession calls fn with the locked catalog and the request's session, once the recovery has ended.
func (x *connection) withSession(fn func(c *catalog.Catalog, cl *catalog.Client)) error {
	if !x.in.Complete() {
		return errMalformed
	}
	expired := protocol.ErrExpired
	err := x.leader.whenReady(x.leader.ctx, x.deadline, func(c *catalog.Catalog) {
		if cl := c.Clients.Resume(&x.header); cl != nil {
			expired, x.leader.activeUntil = nil, x.leader.now+activeTime
			fn(c, cl)
		}
	})
	return cmp.Or(err, expired)
}

// withPut is withSession for the calls that begin and commit puts. A stopping master refuses them, and the client turns to the next one.
func (x *connection) withPut(fn func(c *catalog.Catalog, cl *catalog.Client)) error {
	refusal := errStopped
	err := x.withSession(func(c *catalog.Catalog, cl *catalog.Client) {
		if !x.leader.stopping {
			refusal = nil
			fn(c, cl)
		}
	})
	return cmp.Or(err, refusal)
}

func (x *connection) heartbeat() error {
	newest := x.in.U64()
	x.numbers = protocol.DecodeNumbers(&x.in, x.numbers[:0])
	if !x.in.Complete() {
		return errMalformed
	}
	slices.Sort(x.numbers)
	expired := protocol.ErrExpired
	err := x.leader.with(func(c *catalog.Catalog) {
		if cl := c.Clients.Resume(&x.header); cl != nil {
			c.Clients.Heartbeat(cl, newest, x.numbers)
			expired = nil
		}
	})
	return cmp.Or(err, expired)
}

// decodeKeys reads a list of keys. If put is true, each key is followed by a size and a group.
func (x *connection) decodeKeys(put bool) {
	n := protocol.Count(&x.in, 5)
	x.put.Keys, x.groups, x.in.Bad = x.put.Keys[:0], x.groups[:0], x.in.Bad || n > protocol.MaxBatch
	for ; n > 0 && !x.in.Bad; n-- {
		k := catalog.Key{Bytes: x.in.Bytes()}
		if put {
			k.Size = x.in.U64()
			x.groups = append(x.groups, x.in.Bytes())
		}
		x.in.Bad = x.in.Bad || len(k.Bytes) == 0 || len(k.Bytes) > protocol.MaxKey || put && (k.Size == 0 || k.Size > protocol.MaxObject)
		x.put.Keys = append(x.put.Keys, k)
	}
}

func (x *connection) hashKeys(c *catalog.Catalog, cl *catalog.Client) []catalog.Key {
	_, tenant := cl.Tenant()
	for i := range x.put.Keys {
		k := &x.put.Keys[i]
		k.Hash = ledger.KeyHash(tenant, k.Bytes)
		if len(x.groups) > 0 && len(x.groups[i]) > 0 {
			k.Group = ledger.KeyHash(tenant, x.groups[i]) | 1
		}
	}
	c.Prefetch(x.put.Keys)
	return x.put.Keys
}

// keyed answers the requests that have a list of keys: Exist, Prefetch, Lookup and Remove.
func (x *connection) keyed(method protocol.Method) error {
	var hold, round uint64
	var flag bool
	if method == protocol.Lookup {
		hold = x.in.U64()
	} else {
		flag = x.in.Bool()
	}
	x.decodeKeys(false)
	err := x.withSession(func(c *catalog.Catalog, cl *catalog.Client) {
		switch keys := x.hashKeys(c, cl); method {
		case protocol.Exist:
			round = c.Exist(cl, keys, flag, &x.out)
		case protocol.Prefetch:
			round = c.Exist(cl, keys, flag, &x.out)
			c.Promote(cl, keys)
		case protocol.Lookup:
			round = c.Lookup(cl, hold, keys, &x.out)
		default:
			round = c.Remove(cl, keys, flag, &x.out)
		}
	})
	if err != nil {
		return err
	}
	return x.await(round, method == protocol.Remove)
}

func (x *connection) namePrompt() error {
	x.decodeKeys(false)
	return x.withSession(func(c *catalog.Catalog, cl *catalog.Client) {
		c.NamePrompt(cl, x.hashKeys(c, cl))
	})
}

// await waits until a round is final. If the request has changed something, pass changed, so that an error is marked as uncertain.
func (x *connection) await(round uint64, changed bool) error {
	if round == 0 {
		return nil
	}
	err := x.leader.awaitRound(x.leader.ctx, later(x.deadline, time.Now().Add(settleTime)), round)
	if err != nil && changed {
		return fmt.Errorf("%w; %w", err, protocol.ErrUncertain)
	}
	return err
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func (x *connection) refresh() error {
	hold, position, found := x.in.U64(), x.in.U32(), false
	err := x.withSession(func(c *catalog.Catalog, cl *catalog.Client) { found = c.Refresh(cl, hold, position, &x.out) })
	if err == nil && !found {
		return fmt.Errorf("%w: that of the put has left the pool", protocol.ErrNoSegment)
	}
	return err
}

func (x *connection) decodeEndings() {
	n := protocol.Count(&x.in, 9)
	x.in.Bad = x.in.Bad || n > protocol.MaxBatch
	if x.in.Bad {
		n = 0
	}
	x.endings = slices.Grow(x.endings[:0], n)[:n]
	for i := range x.endings {
		e := &x.endings[i]
		e.Position, e.Action, e.Checksums = x.in.U32(), protocol.Action(x.in.U8()), e.Checksums[:0]
		for range protocol.Count(&x.in, 4) {
			e.Checksums = append(e.Checksums, x.in.U32())
		}
		x.in.Bad = x.in.Bad || e.Action > protocol.Abandon
	}
}

func (x *connection) commit() error {
	hold, round, marked := x.in.U64(), uint64(0), false
	x.decodeEndings()
	err := x.withPut(func(c *catalog.Catalog, cl *catalog.Client) {
		for i := range x.endings {
			round = max(round, c.Commit(cl, hold, &x.endings[i]))
			marked = marked || len(x.endings[i].Marks) > 0
		}
		if x.leader.contendedPuts.Load() > 0 {
			x.leader.broadcast()
		}
	})
	if err = cmp.Or(err, x.await(round, true)); err != nil {
		return err
	}
	if marked {
		x.awaitOwners()
	}
	for i := range x.endings {
		x.out.U8(uint8(x.endings[i].Status))
	}
	return nil
}

// awaitOwners waits until the owners have confirmed the new objects. A hard-pinned put without that confirmation gets the status Uncertain.
func (x *connection) awaitOwners() {
	var open []*catalog.Ending
	for i := range x.endings {
		if e := &x.endings[i]; len(e.Marks) > 0 {
			open = append(open, e)
			if e.Marks[0].Required {
				e.Status = protocol.Uncertain
			}
		}
	}
	_, _ = x.leader.until(x.leader.ctx, later(x.deadline, time.Now().Add(settleTime)), func(*catalog.Catalog) bool {
		open = slices.DeleteFunc(open, func(e *catalog.Ending) bool {
			for _, m := range e.Marks {
				if reached, final := m.Reached(); !reached {
					return final
				}
			}
			e.Status = protocol.OK
			return true
		})
		return len(open) == 0
	})
}

func (x *connection) query(method protocol.Method) error {
	var q protocol.Query
	var a protocol.Answer
	protocol.DecodeValue(&x.in, &q)
	if !x.in.Complete() {
		return errMalformed
	}
	l, tenant, problem := x.leader, "", protocol.ErrExpired
	err := l.with(func(c *catalog.Catalog) {
		if method == protocol.Hello {
			a, problem = x.hello(c, &q)
		} else if cl := c.Clients.Resume(&x.header); cl != nil {
			name, _ := cl.Tenant()
			tenant, problem = string(name), nil
		}
	})
	err = cmp.Or(err, problem)
	if err == nil && method != protocol.Hello {
		a, err = x.run(tenant, method, &q)
	}
	protocol.EncodeValue(&x.out, &a)
	return err
}

// run answers a query. A long query runs as a task, and run may return before it ends so that the client can resume it.
func (x *connection) run(tenant string, method protocol.Method, q *protocol.Query) (protocol.Answer, error) {
	switch long := method == protocol.RemoveMatching || method == protocol.Replicate || method == protocol.Drain; {
	case !long || q.Patience == 0:
		ctx, cancel := context.WithDeadline(x.leader.ctx, x.deadline)
		defer cancel()
		return x.leader.query(ctx, tenant, method, q, func() {})
	case q.Resume && x.task == nil:
		return protocol.Answer{}, errMalformed
	case !q.Resume:
		if x.task != nil {
			x.task.cancel()
		}
		x.task = x.leader.startTask(tenant, method, q)
	}
	return x.task.await(later(x.deadline, time.Now().Add(settleTime)))
}

func (x *connection) hello(c *catalog.Catalog, q *protocol.Query) (a protocol.Answer, err error) {
	if err := errors.Join(setting.CheckName("tenant", q.Tenant), setting.CheckName("name", q.Name)); err != nil || x.opened != nil {
		return a, cmp.Or(err, errMalformed)
	}
	if x.opened, err = c.Clients.Open(q.Tenant, q.Name); err != nil {
		return a, err
	}
	x.opened.SetHost(x.host)
	return protocol.Answer{Session: x.opened.ID(), TTL: x.leader.cfg.ClientTTL, NoEviction: x.leader.cfg.NoEviction}, nil
}
