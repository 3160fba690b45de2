package elastic

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/serry-project/serry/pg"
)

// describeSelf returns this rank's member. complete includes the holdings even if the others know them.
func (m *Manager) describeSelf(complete bool) (_ member, err error) {
	self := m.self
	// read the progress before the replicas, so that a rank which reports ready lists all the experts that it has fetched
	self.progress, _, _ = m.worker.state()
	replicas, known := m.store.replicas(), m.last.checksums
	if self.directory, err = m.store.publish(replicas); err != nil {
		return member{}, err
	}
	if self.rewritten {
		known = nil
	}
	self.replicas, self.target, self.news = indices(replicas), m.worker.goal(), known.news(replicas)
	if self.target == nil { // without a plan it keeps what it has
		self.target = self.replicas
	}
	last := m.last.roster.at(m.group.Rank())
	unchanged := slices.Equal(last.replicas, self.replicas) && slices.Equal(last.target, self.target)
	self.omitted = !complete && last.id == self.id && unchanged
	self.loadFailed = m.store.isDistrusted()
	self.version, self.drained, self.needed = m.status.Version, m.serving.drained, m.serving.needed
	self.speed, self.lasting = m.speed.Speed(), m.speed.Lasting()
	self.recovered = m.speed.spared && !self.lasting
	self.draining, self.leaving, self.minRanks = m.drain.asked, m.drain.granted, m.group.Internal(portKey).MinRanks()
	return self, nil
}

// gather collects all members. If donor is not -1, a rank has joined: all ranks then send their holdings, and
// the donor also sends the checksums and the loads.
func (m *Manager) gather(ctx context.Context, donor int) (roster, error) {
	self, err := m.describeSelf(donor >= 0)
	if err != nil {
		return nil, err
	}
	if donor == m.group.Rank() {
		self.checksums, self.loads = m.last.checksums.encode(), encodeLoads(m.last.loads)
	}
	m.send = self.encode(m.send[:0])
	sizes := make([]int64, m.group.Size())
	if _, err := m.group.AllGather(ctx, pg.I64(sizes), pg.I64([]int64{int64(len(m.send))}), nil); err != nil {
		return nil, err
	}
	counts, total := make([]int, len(sizes)), 0
	for rank, n := range sizes {
		counts[rank], total = int(n), total+int(n)
	}
	m.recv = slices.Grow(m.recv[:0], total)[:total]
	res, err := m.group.AllGather(ctx, pg.U8(m.recv), pg.U8(m.send), counts)
	if err != nil {
		return nil, err
	}
	r, rest, slots := make(roster, len(sizes)), m.recv, m.group.Slots()
	for rank, n := range counts {
		if res.Active.Has(slots[rank]) {
			if err := r[rank].parse(rest[:n], m.last.roster.at(rank)); err != nil {
				return nil, fmt.Errorf("rank %d: %w", rank, err)
			}
		}
		rest = rest[n:]
	}
	return r, nil
}

// exchange gathers a roster whose ranks fit together. It changes nothing unless it refuses this rank.
func (m *Manager) exchange(ctx context.Context, donor int) (s survey, err error) {
	if s.roster, err = m.gather(ctx, donor); err != nil {
		return s, err
	}
	known, running := m.last.checksums, slices.IndexFunc(s.roster, func(m member) bool { return m.version > 0 })
	s.loads = m.last.loads
	if donor >= 0 && running > donor { // the donor was lost meanwhile
		return m.exchange(ctx, running)
	} else if m.status.Version == 0 && running >= 0 {
		known, s.loads = parseChecksums(s.roster[running].checksums), parseLoads(s.roster[running].loads, len(m.counts))
	}
	known, joiner, err := s.roster.check(known)
	admitted := s.roster[:min(m.group.Internal(portKey).Admitted(), len(s.roster))]
	if err = cmp.Or(err, admitted.checkStart()); err != nil {
		err = incompatible{err}
	}
	switch {
	case joiner == m.group.Rank():
		m.refusal = fmt.Errorf("elastic: %w", err)
		return s, err
	case joiner >= 0:
		m.cfg.Log.Warn("refusing a rank that has joined", "joiner", joiner, "error", err)
		if _, err := m.group.Barrier(ctx); err != nil { // the rejected rank never arrives, so the barrier ends when it is lost
			return s, err
		}
		return m.exchange(ctx, donor)
	case err != nil:
		return s, err
	}
	s.checksums = known
	return s, nil
}

// encodeLoads writes varints, because most loads are small.
func encodeLoads(loads []int64) []byte {
	b := make([]byte, 0, 2*len(loads))
	for _, n := range loads {
		b = binary.AppendVarint(b, n)
	}
	return b
}

// parseLoads returns n loads. Those that b lacks are 0.
func parseLoads(b []byte, n int) []int64 {
	loads := make([]int64, n)
	for i := range loads {
		load, size := binary.Varint(b)
		loads[i], b = load, b[max(size, 0):]
	}
	return loads
}
