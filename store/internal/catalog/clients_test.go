package catalog

import (
	"regexp"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// This file has what the clients of the simulation do.

func (s *simulation) begin(n int) {
	k := simKey(n)
	k.Size, k.Group = 1+s.random.Uint64N(simMemory>>s.random.IntN(8)), s.random.Uint64N(8)/6*s.random.Uint64N(3)
	if s.roomy && s.random.IntN(30) > 0 {
		k.Size = 1 + k.Size/32
	}
	s.ids++
	p := Put{Hold: s.ids, Keys: []Key{k}, Urgency: Demand + Urgency(s.random.IntN(3)), Options: protocol.PutOptions{
		DeviceReplicas: uint8(max(s.ids%8, 5) - 5),
		Replace:        s.random.IntN(2) == 0, Replicas: uint8(s.random.IntN(3)), Pin: []info.Pin{info.HardPin, info.SoftPin, info.KeepPin, info.NoPin, info.NoPin}[s.random.IntN(5)],
	}}
	if s.ids%2 == 0 { // a lookup makes it a part of a prompt
		s.c.Exist(s.client, []Key{simKey((n + 1) % simKeys), simKey(simKeys), k}, true, new(codec.Encoder))
	}
	var out codec.Encoder
	writer := []*Client{s.client, s.second}[s.random.IntN(2)]
	committed, _ := s.c.find(0, &k)
	wait, round := s.c.Begin(writer, &p, &out)
	if wait == NoWait && out[0] == uint8(protocol.Exists) {
		require.NotZero(s.t, committed, "key %d was said to exist before its commit", n)
		if _, o := s.c.find(0, &k); o != nil { // Begin ends with an eviction in the background
			s.answer(round, n, o.version)
		}
		return
	}
	s.auditWait(writer, &p, n, wait)
	if wait == NoWait && out[0] == uint8(protocol.OK) {
		put, d := simPut{hold: p.Hold, key: n, writer: writer, began: s.now}, codec.Decoder{Rest: out[1:]}
		put.layout.Decode(&d, nil)
		require.True(s.t, d.Complete())
		s.puts = append(s.puts, put)
	}
}

func (s *simulation) commit() {
	put := s.puts[0]
	e := Ending{Action: []protocol.Action{protocol.Abort, protocol.Abandon, 9: protocol.Publish}[s.random.IntN(10)], Checksums: make([]uint32, put.layout.Stripes())}
	k := simKey(put.key)
	round := s.c.Commit(put.writer, put.hold, &e)
	if _, o := s.c.find(0, &k); e.Action == protocol.Publish && (e.Status == protocol.OK || e.Status == protocol.Exists) {
		s.answer(round, put.key, o.version)
		if e.Status == protocol.OK {
			require.Greater(s.t, o.version, s.superseded[put.key], "a version was given out twice")
			s.superseded[put.key] = o.version
			if s.c.copier.writesThrough() {
				s.owed[o.version] = s.c.counters.DiskEvictions
			}
		}
	}
	if e.Action == protocol.Abandon {
		s.zombies = append(s.zombies, put)
	}
	s.puts = s.puts[1:]
}

func (s *simulation) lookup(n int) {
	var out codec.Encoder
	var layout protocol.Layout
	s.ids++
	if round := s.c.Lookup(s.client, s.ids, []Key{simKey(n)}, &out); out[0] == uint8(protocol.OK) {
		d := codec.Decoder{Rest: out[1:]}
		layout.Decode(&d, nil)
		require.True(s.t, d.Complete())
		require.GreaterOrEqual(s.t, layout.Version, s.floor[n], "key %d has gone back", n)
		for _, at := range layout.Locations {
			require.NotNil(s.t, s.c.Owners.find(at.Segment), "a replica is in a segment that has left")
		}
		s.answer(round, n, layout.Version)
		s.leases, s.shown = append(s.leases, simPut{hold: s.ids, key: n, layout: layout}), s.shown+1
	}
}

func (s *simulation) release(i int) {
	s.c.Clients.end(s.client, s.leases[i].hold)
	s.leases = slices.Delete(s.leases, i, i+1)
}

// crowd takes so many leases that an object earns an extra. That must stay within the budget, and evict nothing.
func (s *simulation) crowd(n int) {
	c := s.c
	bytes, evictions := c.spreader.bytes, c.counters.Evictions
	k := simKey(n)
	_, o := c.current(0, &k)
	promoting := o != nil && o.flags&inMemory == 0
	for range 2*hotReaders + getsPerCopy {
		s.lookup(n)
	}
	require.LessOrEqual(s.t, c.spreader.bytes, max(bytes, c.placer.capacity/extraShare))
	require.True(s.t, promoting || c.counters.Evictions == evictions, "an extra has evicted an object")
}

// auditWait checks that a put of one key, which has not found a value, waits for another exactly when it may.
func (s *simulation) auditWait(writer *Client, p *Put, key int, wait Wait) {
	holding := slices.ContainsFunc(s.puts, func(put simPut) bool { return put.writer == writer })
	rival := slices.ContainsFunc(s.puts, func(put simPut) bool { return put.key == key && s.now-put.began < RivalTime })
	mayWait := !p.Options.Replace && !holding
	require.Equal(s.t, mayWait && rival, wait == Contended)
	if wait == Contended {
		require.True(s.t, s.c.AwaitsRival(writer, p))
		s.seen.contended++
	}
}

// finishWipe takes all steps in one turn.
func finishWipe(w *Wipe) (round uint64) {
	for done := false; !done; w.Match() {
		round, done = w.Step()
	}
	return round
}

func (s *simulation) stepWipe() {
	if s.wipe == nil {
		s.wipe = s.c.NewWipe("t", regexp.MustCompile("key-1"), false)
		for _, n := range []int{1, 10, 11} {
			s.superseded[n] = s.wipe.record.Version
		}
		return
	}
	round := finishWipe(s.wipe)
	for _, n := range []int{1, 10, 11} {
		s.answer(round, n, s.wipe.record.Version)
	}
	s.wipe.End()
	s.wipe = nil
}

func (s *simulation) stepClient() {
	n, name := s.random.IntN(simKeys), s.owners[s.random.IntN(len(s.owners))].name
	switch draw := s.random.IntN(100); {
	case s.c.Owners.Recovering():
	case draw < 20:
		if len(s.puts) > 0 && draw < 4 {
			n = s.puts[0].key
		}
		s.keepLeased(func() { s.begin(n) })
		s.auditSpace()
	case draw < 45 && len(s.puts) > 0:
		s.commit()
	case draw < 70 && len(s.leases) > 0:
		for range 1 + len(s.leases)/8 {
			s.release(s.random.IntN(len(s.leases)))
		}
	case draw < 88 && !s.roomy, draw < 78:
		s.lookup(n)
	case draw < 90:
		s.crowd(n)
	case draw < 94:
		before := s.c.ledger.Stamp()
		s.superseded[n] = before + 1
		s.answer(s.c.Remove(s.client, []Key{simKey(n)}, false, new(codec.Encoder)), n, before+1)
	case draw < 95:
		s.stepWipe()
	case draw < 97:
		replicate := func() {
			_, _ = s.c.Replicate("t", simKey(n).Bytes, []string{name}, []string{s.owners[0].name}[:draw%2])
		}
		s.keepLeased(replicate)
	case s.drain == nil && draw == 97:
		s.drain, _ = s.c.NewDrain([]string{name}, DrainOptions{SpaceWait: time.Duration(n%3) * time.Second, Leaving: n%2 == 0})
	case s.drain != nil:
		done := false
		s.keepLeased(func() { done, _ = s.drain.Step() })
		if done || draw == 99 {
			s.drain.close(-1) // as if their owner had restarted
			s.drain = nil
		}
	}
}
