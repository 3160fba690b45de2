package plan

import (
	"slices"

	"github.com/serry-project/serry/internal/base/ops"
)

// slicer builds Slices and TwoLevel. Each block has an owner, which sums and then distributes it. On each host the block has a leader, the
// only rank that sends or receives it over the network. A host has several leaders, as in Bayatpour and others, "Scalable Reduction
// Collectives with Data Partitioning-based Multi-Leader Design" (2017). In Slices, every member counts as a host.
//
//	ranks --staging--> leader --network--> owner --network--> leader --staging--> ranks
type slicer struct {
	*builder
	hosts  [][]int
	hostOf []int
	here   int
	owners []int // the owner of each block
	order  []int // the order in which this member handles the blocks; each member starts with a different one, and its own comes last
}

// These number the stages at which values are shared within a host, and the rounds of messages between hosts.
const (
	inputs = iota + 1
	results
	toOwner
	fromOwner
)

func (b *builder) slices() { b.slice(slices.Collect(slices.Chunk(upTo(b.n), 1))) }

func (b *builder) twoLevel() { b.slice(b.hosts) }

func hostOf(hosts [][]int) []int {
	of := slices.Concat(hosts...)
	for h, mates := range hosts {
		for _, i := range mates {
			of[i] = h
		}
	}
	return of
}

// summands divides a host's members into the sets that may be summed on that host. The fixed order of summation allows that only for the
// members of one subtree. A host whose members form several subtrees therefore sends one partial sum for each.
func (p *Planner) summands(mates []int) [][]int {
	if p.opts.AnyOrder {
		return [][]int{mates}
	}
	return tree(p.ranks).subtrees(mates)
}

func (b *builder) slice(hosts [][]int) {
	s := slicer{builder: b, hosts: hosts, hostOf: hostOf(hosts)}
	s.here = s.hostOf[b.me]
	s.owners = slices.DeleteFunc(upTo(b.n), func(i int) bool { return s.has(s.hostOf[i]) })
	own := slices.Index(s.owners, b.me)
	for i := range s.owners {
		s.order = append(s.order, (own+1+i)%len(s.owners))
	}
	switch {
	case b.op == ops.ReduceScatter:
		s.reduce()
	case b.op == ops.AllReduce:
		s.spread(s.reduce())
	case b.op == ops.Reduce:
		s.collect(s.reduce())
	case b.op == ops.AllGather:
		v := b.load(own, Plain)
		s.spread(v)
		b.store(v)
	case s.has(s.here):
		s.deal()
	default:
		v := b.recv(b.root, tag(toOwner, 0), Plain, own)[0]
		b.store(v)
		s.spread(v)
	}
}

// has reports whether a host already has all data, because the root of a broadcast is on it.
func (s *slicer) has(host int) bool { return s.op == ops.Broadcast && host == s.hostOf[s.root] }

func (s *slicer) leader(host, block int) int {
	if o := s.owners[block]; s.hostOf[o] == host {
		return o
	}
	// Give the blocks of consecutive owners to consecutive leaders, so that the leaders share the work evenly however the ranks are placed
	// on hosts.
	o, mates := s.owners[block], s.hosts[host]
	return mates[(s.hostOf[o]+slices.Index(s.hosts[s.hostOf[o]], o))%len(mates)]
}

// share copies values into the staging buffer for other members of this host. Inputs are for their blocks' leaders, and results are for
// all.
func (s *slicer) share(stage int, vs []int32) {
	if len(s.hosts[s.here]) == 1 {
		return
	}
	if !s.opts.GPU {
		s.step(Step{Do: Share, Stage: uint8(stage)}, vs...)
	}
	for _, v := range vs {
		block := int(s.s.Values[v].Block)
		for _, to := range s.hosts[s.here] {
			if to != s.me && (stage == results || to == s.leader(s.here, block)) {
				s.step(Step{Do: Send, Stage: s.slotStage(stage), Peer: s.ranks[to], Tag: tag(stage, block)}, v)
			}
		}
	}
}

// slotStage returns the Step.Stage for a shared value. GPUs have no staging buffers, so a shared value there is read like any other
// message.
func (s *slicer) slotStage(stage int) uint8 {
	if s.opts.GPU {
		return 0
	}
	return uint8(stage)
}

// shared returns a value that another member of this host has shared.
func (s *slicer) shared(stage, from, block int) int32 {
	v := s.value(block, Plain)
	s.step(Step{Do: Recv, Stage: s.slotStage(stage), Peer: s.ranks[from], Tag: tag(stage, block)}, v)
	return v
}

// reduce adds the steps that sum the block which this member owns, and returns its result.
func (s *slicer) reduce() int32 {
	var vs []int32
	for _, k := range s.order {
		if s.leader(s.here, k) != s.me {
			vs = append(vs, s.load(k, Plain))
		}
	}
	s.share(inputs, vs)
	vs = nil
	var sends []Step // on GPUs, queue all sums before the first send, because each send must wait for the GPU
	for _, k := range s.order {
		if s.leader(s.here, k) != s.me {
			continue
		}
		for _, ms := range s.summands(s.hosts[s.here]) {
			if v := s.sumHere(k, ms); k == s.me {
				vs = append(vs, s.at(s.ranks[ms[0]], v))
			} else if s.opts.GPU {
				sends = append(sends, Step{Do: Send, Peer: s.ranks[k], Tag: tag(toOwner, ms[0]), Values: []int32{v}})
			} else {
				s.send(k, tag(toOwner, ms[0]), v)
			}
		}
	}
	for _, x := range sends {
		s.step(x, x.Values...)
	}
	for h, mates := range s.hosts {
		if h == s.here {
			continue
		}
		for _, ms := range s.summands(mates) {
			vs = append(vs, s.at(s.ranks[ms[0]], s.recv(s.leader(h, s.me), tag(toOwner, ms[0]), formOf(len(ms)), s.me)[0]))
		}
	}
	return s.sum(true, vs...)
}

// sumHere adds the steps that sum a block over some members of this host, and returns that sum.
func (s *slicer) sumHere(block int, ms []int) int32 {
	var vs []int32
	for _, i := range ms {
		if i == s.me {
			vs = append(vs, s.at(s.ranks[i], s.load(block, Plain)))
		} else {
			vs = append(vs, s.at(s.ranks[i], s.shared(inputs, i, block)))
		}
	}
	if len(vs) == 1 {
		return vs[0]
	}
	return s.sum(false, vs...)
}

// spread adds the steps that send this member's block to all others, and that store their blocks in the output.
func (s *slicer) spread(own int32) {
	for i := 1; i < len(s.hosts); i++ {
		if h := (s.here + i) % len(s.hosts); !s.has(h) {
			s.send(s.leader(h, int(s.s.Values[own].Block)), tag(fromOwner, 0), own)
		}
	}
	vs := []int32{own}
	for _, k := range slices.Backward(s.order) {
		if s.leader(s.here, k) == s.me && s.owners[k] != s.me {
			vs = append(vs, s.recv(s.owners[k], tag(fromOwner, 0), Plain, k)[0])
			s.store(vs[len(vs)-1])
		}
	}
	s.share(results, vs)
	for _, k := range s.order {
		if from := s.leader(s.here, k); from != s.me {
			s.store(s.shared(results, from, k))
		}
	}
}

// collect adds the steps that bring the results of all blocks to the root.
func (s *slicer) collect(own int32) {
	if s.me != s.root {
		s.send(s.root, tag(fromOwner, 0), own)
		return
	}
	for _, k := range s.order[:s.n-1] {
		s.store(s.recv(k, tag(fromOwner, 0), Plain, k)...)
	}
}

// deal adds the steps of a broadcast on the root's host. Each block is sent to its owner, and all blocks are copied into the root's staging
// buffer.
func (s *slicer) deal() {
	var vs []int32
	for k, owner := range s.owners {
		if s.me == s.root {
			vs = append(vs, s.load(k, Plain))
			s.send(owner, tag(toOwner, 0), vs[k])
		} else {
			vs = append(vs, s.shared(results, s.root, k))
		}
	}
	if s.me == s.root {
		s.share(results, vs)
	}
	s.store(vs...)
}
