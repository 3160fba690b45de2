package ep

import (
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// topology is what a Buffer knows about the hosts of its ranks, in the newest version for which it has planned a dispatch.
//
// Ranks with one host id may still fail to share memory, and only they can tell. Each rank therefore says in its headers whether it is able
// to relay. A source uses a host's relay only after it has heard that from all of the host's present processes.
type topology struct {
	options  pg.Options // of the group on which the Buffer was made
	mayRelay bool       // the backend fetches rows before it takes them

	version uint64
	hosts   *relay.Hosts // nil if all ranks are on one host
	planner *plan.Planner
	relays  bool        // this rank is able to relay
	able    route.Ranks // the ranks that have said so, and with which this rank shares no memory
	remote  route.Ranks
	incs    []uint32 // by rank: the incarnation of the process that able refers to
}

// update moves to a version of the group that mem belongs to.
func (t *topology) update(mem *collectives.Blocks, rank int, version uint64) {
	if mem == nil || version == t.version {
		return
	}
	t.version, t.hosts, t.relays = version, nil, false
	members := mem.Members(version)
	if len(members) == 0 {
		return
	}
	size := members[len(members)-1].Rank + 1
	ids, incs, costs := make([]uint64, size), make([]uint32, size), make([]plan.Member, len(members))
	var active, able, remote route.Ranks
	for i, m := range members {
		ids[m.Rank], incs[m.Rank] = m.Host, m.Inc
		costs[i] = plan.Member{Rank: m.Rank, Host: m.Host, Cores: m.Cores, Costs: m.Costs, RDMA: m.RDMA}
		active.Add(m.Rank)
		if m.Arena == nil {
			remote.Add(m.Rank)
		}
		if t.able.Has(m.Rank) && t.incs[m.Rank] == m.Inc {
			able.Add(m.Rank)
		}
	}
	t.able, t.remote, t.incs = able, remote, incs
	hosts := relay.NewHosts(ids, active)
	if hosts.Count() == 1 || !active.Has(rank) {
		return
	}
	t.hosts, t.planner = hosts, plan.New(costs, plan.Options{Force: t.options.Plan})
	t.relays = t.mayRelay && (!mem.Capped() || t.options.Plan == plan.TwoLevel) // a limit on shared memory may leave no room for a relay's rows
	for _, mate := range hosts.Members(hosts.Of(rank)) {
		t.relays = t.relays && !remote.Has(mate)
	}
}

// noteHeader records whether rank r is able to relay.
func (t *topology) noteHeader(r int, h *header) {
	switch {
	case h.version != t.version:
	case h.flags&flagRelays != 0 && t.remote.Has(r):
		t.able.Add(r)
	default:
		t.able.Del(r)
	}
}

// sumsByHost reports whether the results of a step are added within each host first.
func (t *topology) sumsByHost(c *Config) bool {
	return t.hosts != nil && t.options.AnyOrder && c.Layout == PerRank
}

// Pays implements relay.Costs for the batches of a Buffer.
func (b *relayCosts) Pays(direct, relayed int) bool {
	size := b.tokenBytes
	if b.topology.sumsByHost(&b.cfg) {
		size += b.cfg.rowBytes()
	}
	return size > 0 && b.topology.planner.Relays(direct*size, relayed*size, b.cfg.GPU)
}

// relayCosts is a Buffer as a relay.Costs.
type relayCosts Buffer
