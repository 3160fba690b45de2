package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// The simulation runs a catalog against owners whose messages are delayed at random, with the faults of faults_test.go between any
// two messages. It checks that no client sees an old version, that no space or version is given out twice, that nothing is dropped
// without a reason, that queued copies are made, and that all sums and lists agree. guards_test.go checks leases and fences.

const (
	simKeys   = 12
	simMemory = 1 << 20
)

// wire is one direction of a connection.
type wire struct {
	queue  []codec.Encoder
	closed bool
}

func (w *wire) Send(m *protocol.Message) {
	var e codec.Encoder
	m.Encode(&e)
	w.queue = append(w.queue, e)
}
func (w *wire) Flush() {}
func (w *wire) Close() { w.closed = true }

func (w *wire) next() (m protocol.Message) {
	d := codec.Decoder{Rest: w.queue[0]}
	m.Decode(&d)
	if !d.Complete() {
		panic(fmt.Sprintf("malformed: %+v", m))
	}
	w.queue = w.queue[1:]
	return m
}

type simSegment struct {
	id, pool       protocol.ID
	disk           bool
	key            device.Key
	size, revision uint64
	pieces         map[protocol.PieceID]protocol.Piece

	backup, newest *simSegment // of a disk; newest is set while the backup takes its place
}

type simOwner struct {
	name     string
	host     uint64 // if 0, the owners take turns on the hosts 0 and 1
	segments []*simSegment
	owner    *Owner // nil while it is not connected
	down, up *wire
	fetches  []protocol.Message
	impairments
}

// simPut is a put or a lease.
type simPut struct {
	hold   uint64
	key    int
	layout protocol.Layout
	writer *Client
	began  time.Duration
}

// simCounts says how often some rare events have happened.
type simCounts struct{ runs, refusals, contended, extrasMade, extrasDropped uint64 }

type simulation struct {
	t       *testing.T
	random  *rand.Rand
	policy  Policy
	records map[string][]byte
	c       *Catalog
	client  *Client
	second  *Client // it only puts
	seen    *simCounts
	owners  []*simOwner
	ids     uint64
	now     time.Duration

	phase   int // of the current round
	changes []journal.Change
	puts    []simPut
	leases  []simPut
	zombies []simPut // abandoned puts, whose writers may still write
	wipe    *Wipe
	drain   *Drain
	answers []func() bool // each is called until it has been given
	floor   [simKeys]uint64
	shown   int

	subscriber simSubscriber

	steps, journalHung int
	gentle, calm       bool
	roomy              bool // most objects are small, so that they often get extras
	purgeStep          int
	maxTombstones      int               // unless 0, so few that masters go by the logs of keys, which lack the last ones
	backup             map[string][]byte // of records
	superseded         [simKeys]uint64   // a removal or a put has begun that ends the lower versions
	owed               map[uint64]uint64 // versions that should reach a disk, and the count of evictions from disks at their puts
}

func simKey(n int) Key {
	b := fmt.Appendf(nil, "key-%d", n)
	return Key{Bytes: b, Hash: ledger.KeyHash(ledger.TenantHash([]byte("t")), b)}
}

func (s *simulation) newID() (id protocol.ID) {
	s.ids++
	copy(id[:], fmt.Sprint(s.ids))
	return id
}

func (s *simulation) newSegment(disk bool, size uint64) *simSegment {
	return &simSegment{id: s.newID(), disk: disk, size: size, pieces: map[protocol.PieceID]protocol.Piece{}}
}

func (s *simulation) apply(changes []journal.Change) {
	for _, c := range changes {
		s.records[c.Name] = slices.Clone(c.Value)
		if c.Value == nil {
			delete(s.records, c.Name)
		}
	}
}

func (s *simulation) stopMaster() {
	if s.c != nil {
		s.apply(s.changes[:s.random.IntN(len(s.changes)+1)])
		for _, o := range s.owners {
			s.disconnect(o)
		}
		s.seen.extrasMade += s.c.counters.ExtrasMade
		s.seen.extrasDropped += s.c.counters.ExtrasDropped
		s.c.Close()
		s.c = nil
	}
}

func (s *simulation) startMaster() {
	s.seen = cmp.Or(s.seen, new(simCounts))
	s.stopMaster()
	l, err := ledger.Load(maps.Clone(s.records))
	require.NoError(s.t, err)
	l.MaxTombstones = cmp.Or(s.maxTombstones, l.MaxTombstones)
	l.SetQuota("t", int64(s.random.IntN(2))*simMemory)
	s.apply(l.Changes())
	s.c, s.now, s.phase, s.changes = New(s.policy, l, s.random.Uint64()), 0, 0, nil
	s.puts, s.leases, s.zombies, s.answers, s.wipe, s.drain = nil, nil, nil, nil, nil, nil
	s.owed, s.c.Owners.purgeStep = map[uint64]uint64{}, s.purgeStep
	s.client, err = s.c.Clients.Open("t", "client")
	require.NoError(s.t, err)
	s.second, err = s.c.Clients.Open("t", "second")
	require.NoError(s.t, err)
}

// disconnect loses the messages that are under way, after some first ones.
func (s *simulation) disconnect(o *simOwner) {
	if o.owner == nil {
		return
	}
	for n := s.random.IntN(len(o.down.queue) + 1); n > 0; n-- {
		s.command(o)
	}
	s.c.Owners.Detach(o.owner)
	o.owner, o.fetches = nil, nil
}

func (s *simulation) mount(o *simOwner, x *simSegment) {
	x.key.Secret++
	o.up.Send(&protocol.Message{
		Op: protocol.Mount, Segment: x.id, Pool: x.pool, Key: x.key, Number: x.revision,
		Mount: protocol.MountInfo{Name: o.name, Disk: x.disk, Size: x.size, Device: x.disk},
	})
}

func (s *simulation) endFetch(o *simOwner, i int) {
	m := o.fetches[i]
	o.fetches = slices.Delete(o.fetches, i, i+1)
	m.Op, m.Status = protocol.Fetched, []protocol.Status{protocol.NoSpace, protocol.Corrupt, protocol.Unavailable, 20: protocol.OK}[s.random.IntN(21)]
	x := o.find(m.Segment)
	if x != nil && x.disk && s.steps < o.full {
		m.Status = protocol.NoSpace
	} else if s.calm {
		m.Status = protocol.OK
	}
	if x != nil && m.Status == protocol.OK {
		s.add(x, m.Piece)
	}
	o.up.Send(&m)
}

func (s *simulation) add(x *simSegment, piece protocol.Piece) {
	require.False(s.t, x.disk && piece.Replaces)
	for _, p := range x.pieces {
		require.False(s.t, !x.disk && p.Offset < piece.Offset+piece.Bytes() && piece.Offset < p.Offset+p.Bytes(), "space was given out twice")
	}
	x.pieces[piece.PieceID] = piece
}

func (o *simOwner) find(id protocol.ID) *simSegment {
	if i := slices.IndexFunc(o.segments, func(x *simSegment) bool { return x.id == id }); i >= 0 {
		return o.segments[i]
	}
	return nil
}

func (x *simSegment) sorted() []protocol.Piece {
	return slices.SortedFunc(maps.Values(x.pieces), func(a, b protocol.Piece) int {
		return cmp.Or(cmp.Compare(a.Version, b.Version), cmp.Compare(a.Index, b.Index))
	})
}

func (s *simulation) command(o *simOwner) {
	m := o.down.next()
	switch x := o.find(m.Segment); m.Op {
	case protocol.Sync:
		o.up.Send(&protocol.Message{Op: protocol.Synced, Number: m.Number})
	case protocol.Accept:
		x.pool = m.Pool
		for _, p := range x.sorted() {
			o.up.Send(&protocol.Message{Op: protocol.Holds, Segment: x.id, Piece: p})
		}
		o.up.Send(&protocol.Message{Op: protocol.Mounted, Segment: x.id})
	case protocol.Busy:
		s.mount(o, x)
	case protocol.Reject:
		x.id, x.pool, x.revision, x.newest = s.newID(), protocol.ID{}, 0, nil
		clear(x.pieces)
		s.mount(o, x)
	case protocol.Outdated:
		require.NotNil(s.t, x.newest, "the newest copy of a disk was refused")
		x.revision, x.pieces, x.newest = x.newest.revision, x.newest.pieces, nil
		s.seen.refusals++
		s.mount(o, x)
	case protocol.Revise:
		x.revision = m.Number
		if x.disk {
			o.up.Send(&protocol.Message{Op: protocol.Revised, Segment: x.id, Number: m.Number})
		}
	case protocol.Add:
		s.add(x, m.Piece)
	case protocol.Drop:
		if i := slices.IndexFunc(o.fetches, func(f protocol.Message) bool { return f.Segment == x.id && f.Piece.PieceID == m.Piece.PieceID }); i >= 0 {
			s.endFetch(o, i)
		}
		delete(x.pieces, m.Piece.PieceID)
	case protocol.Fetch:
		require.NotEmpty(s.t, m.Sources)
		o.fetches = append(o.fetches, m)
	case protocol.Fence:
		x.key.Secret++
		o.up.Send(&protocol.Message{Op: protocol.Fenced, Segment: x.id, Key: x.key})
	case protocol.Verify:
		if p, ok := x.pieces[m.Piece.PieceID]; ok {
			o.up.Send(&protocol.Message{Op: protocol.Damaged, Segment: x.id, Piece: p})
		}
	}
}

func (s *simulation) connect(o *simOwner) {
	o.down, o.up = &wire{}, &wire{}
	o.owner = s.c.Owners.Attach(o.down, []byte(o.name), cmp.Or(o.host, uint64(o.name[0]%2)), o.name, protocol.MinorDrains)
	for _, x := range o.segments {
		s.mount(o, x)
	}
}

func (s *simulation) stepOwner(o *simOwner) {
	switch {
	case o.owner == nil:
		s.connect(o)
	case o.down.closed:
		s.disconnect(o)
	case len(o.fetches) > 0 && s.random.IntN(3) == 0:
		if i := s.random.IntN(len(o.fetches)); s.steps >= o.hung || !o.find(o.fetches[i].Segment).disk {
			s.endFetch(o, i)
		}
	case len(o.up.queue) > 0 && s.steps >= o.mute && s.random.IntN(2) == 0:
		s.report(o)
	case len(o.down.queue) > 0 && s.steps >= o.deaf:
		s.command(o)
	}
}

func (s *simulation) stepRound() {
	r, impatient := &s.c.Rounds, s.random.IntN(20) == 0
	switch {
	case s.changes != nil && s.steps >= s.journalHung && s.random.IntN(2) == 0:
		s.endWrite(impatient)
		return
	case s.phase == 0 && r.Due():
		r.Begin()
	case s.phase == 1 && (r.Confirmed() || impatient):
		r.DropReplaced()
	case s.phase == 2 && (r.Confirmed() || impatient):
		if changes := r.End(); len(changes) > 0 {
			s.changes = changes
		}
	default:
		return
	}
	s.phase = (s.phase + 1) % 3
}

// endWrite ends the write of the journal, which runs beside the rounds.
func (s *simulation) endWrite(fails bool) {
	if fails {
		s.apply(s.changes[:s.random.IntN(len(s.changes)+1)])
		s.c.Rounds.Written(s.changes, errors.New("the disk is full"))
	} else {
		s.apply(s.changes)
		s.c.Rounds.Written(s.changes, nil)
	}
	s.changes = nil
}

// answer tells a client, once a round has settled, that a key has no version below one.
func (s *simulation) answer(round uint64, key int, version uint64) {
	s.answers = append(s.answers, func() bool {
		if s.c.Rounds.Final(round) {
			s.floor[key] = max(s.floor[key], version)
		}
		return s.c.Rounds.Final(round)
	})
}

func (s *simulation) step(active bool) {
	s.now, s.steps = s.now+time.Millisecond, s.steps+1
	s.c.Advance(s.now)
	s.client.heard, s.second.heard = s.now, s.now
	switch draw, o := s.random.IntN(1000), s.owners[s.random.IntN(len(s.owners))]; {
	case draw < 8 && active:
		s.fault()
	case draw < 200 && active:
		s.stepClient()
	case draw < 230:
		s.restore()
		s.keepLeased(func() { s.c.Tick() })
	case draw < 330:
		s.stepRound()
	case o.owner != nil || !active || s.random.IntN(60) == 0:
		s.stepOwner(o)
	}
	s.c.Flush(nil)
	s.answers = slices.DeleteFunc(s.answers, func(give func() bool) bool { return give() })
}

// audit computes every sum again.
func (s *simulation) audit() {
	s.auditWatch()
	s.auditSpace()
	s.auditExtras()
	c := s.c
	type sums struct {
		bytes, pinned, disk uint64
		listed              int
	}
	want, current := map[*segment]sums{}, map[uint64]bool{}
	var objects, degradedObjects int64
	var used uint64
	for id := ref(1); id < c.objects.End(); id++ {
		o := c.objects.At(id)
		if o.state == complete {
			require.False(s.t, current[o.hash], "a key has two versions")
			require.Equal(s.t, o.shape().Stripes(), c.coverage(o, live).stripes)
			current[o.hash], objects, degradedObjects = true, objects+1, degradedObjects+int64(min(o.flags&(degraded|offDevices), 1))
		}
		for _, r := range c.replicasOf(o) {
			x, bytes := want[c.segmentOf(r)], o.shape().Length(r.index)
			x.listed++
			if c.segmentOf(r).Disk && r.state < dropping {
				x.disk += c.diskBytes(o, r.index)
				if r.state <= live && o.pin == info.HardPin {
					x.pinned += c.diskBytes(o, r.index)
				}
			} else if !c.segmentOf(r).Disk {
				x.bytes += space.Round(bytes)
				if r.state <= live && !r.extra {
					used += bytes
				}
				if r.state == live && o.pin == info.HardPin && !r.extra {
					x.pinned += space.Round(bytes)
				}
			}
			want[c.segmentOf(r)] = x
		}
	}
	for _, x := range c.Owners.mounted {
		got := sums{pinned: x.pinned, disk: x.diskUsed, listed: x.inactive.len + x.lists[0].len + x.lists[1].len + x.lists[2].len}
		if !x.Disk {
			got.bytes = x.Size - x.space.FreeBytes()
		}
		require.Equal(s.t, want[x], got)
	}
	require.Equal(s.t, []any{objects, degradedObjects, used}, []any{c.counts.objects, c.counts.degraded, c.tenants[0].used})
}

// simulate runs one simulation, and adds its events to seen.
func simulate(t *testing.T, seed uint64, seen *simCounts) {
	s := &simulation{t: t, random: rand.New(rand.NewPCG(seed, 0)), records: map[string][]byte{}, policy: Policy{
		ClientTTL: 300 * time.Millisecond, LeaseTime: time.Second, SoftPinTime: time.Second, HighWatermark: 0.8, EvictionRatio: 0.1,
		MaxObjects: simKeys - int64(seed%4), PromoteAfter: 2, OffloadOnEvict: seed%3 == 0,
	}}
	seen.runs++
	s.seen, s.gentle, s.roomy = seen, seed%2 == 1, seed%5 >= 3
	if s.gentle { // an owner is slow for a while before it is away
		s.policy.ClientTTL = 3 * time.Second
	}
	s.purgeStep = []int{1, scanStep}[s.random.IntN(2)]
	if seed%4 == 2 {
		s.maxTombstones = 2
	}
	for i, name := range []string{"a", "b", "c"} {
		o := &simOwner{name: name, segments: []*simSegment{s.newSegment(false, simMemory>>(i*s.random.IntN(3)))}}
		if i > 0 {
			o.segments = append(o.segments, s.newSegment(true, simMemory<<(3*s.random.IntN(2))))
		}
		s.owners = append(s.owners, o)
	}
	s.startMaster()
	defer func() { s.c.Close() }()
	for n := 1; n <= 10_000 || s.shown == 0; n++ {
		s.step(true)
		if n%10 == 0 {
			s.audit()
		}
		if n%1000 == 0 {
			s.calmDown()
		}
		require.Less(t, n, 100_000, "no get has succeeded")
	}
	s.calmDown()
	for s.c.Owners.Recovering() {
		require.NoError(t, s.c.Owners.Stale())
		s.step(false)
	}
	for n := range s.superseded {
		s.superseded[n] = math.MaxUint64
	}

	s.c.Clients.Heartbeat(s.client, s.ids, nil)
	s.c.Clients.Heartbeat(s.second, s.ids, nil)
	s.leases = nil
	finishWipe(s.c.NewWipe("t", regexp.MustCompile(""), false))
	empty := func() bool {
		return s.c.objects.Len()+s.c.replicas.Len()+s.c.ledger.Tombstones()+len(s.c.groups) == 0 && len(s.c.ledger.Absent()) == 0
	}
	for n := 0; !empty(); n++ {
		s.step(false)
		if n%500 == 0 {
			for _, x := range s.c.Owners.Away() { // memory whose proof of death a crash has lost
				if !slices.ContainsFunc(s.owners, func(o *simOwner) bool { return o.find(x.ID) != nil }) {
					s.c.Owners.forget(x, true)
				}
			}
		}
		require.Less(t, n, 50_000, "something is never freed: %+v", s.c.counts)
	}
	s.audit()
	require.Empty(t, s.c.late)
}

func TestSimulation(t *testing.T) {
	long.Slow(t)
	seen, simulations := new(simCounts), 80
	if long.Enabled {
		simulations = 3000
	}
	for seed := range uint64(simulations) {
		if !t.Run(fmt.Sprint(seed), func(t *testing.T) { simulate(t, seed, seen) }) {
			break
		}
	}
	t.Logf("%+v", *seen)
	if seen.runs == uint64(simulations) {
		require.Positive(t, min(seen.contended, seen.extrasMade, seen.extrasDropped))
	}
}
