package rollout

import (
	"cmp"
	"maps"
	"slices"
)

// Trainer describes one rank of a trainer. The parts that it publishes are combined only with those of ranks of the same run.
//
// Ranks that were given a Run belong together if their Run is equal. Ranks without one remember the session of each other rank that they
// have met, which they call their mates. A restarted rank becomes a survivor's mate only when the survivor publishes again, so its parts
// are never combined with parts from before the restart.
type Trainer struct {
	Session   uint64
	Started   uint64 // its start in nanoseconds since 1970, raised above that of any earlier run
	Run       string
	Rank      int
	Mates     []uint64 // the session of each rank of its run, or 0 if unknown
	Published bool
}

// accepts reports whether o may belong to t's run, as far as t knows.
func (t *Trainer) accepts(o *Trainer) bool {
	return t.Run == o.Run && len(t.Mates) == len(o.Mates) && (t.Run != "" || t.Mates[o.Rank] == 0 || t.Mates[o.Rank] == o.Session)
}

// Meet fills in the mates that t does not know yet, from a peer's status: from the peer itself if it is a trainer rank, and from its
// versions that contain a part of t.
func (t *Trainer) Meet(s *Status) {
	if o := s.Trainer; o != nil && o.accepts(t) && t.Mates[o.Rank] == 0 {
		t.Mates[o.Rank] = o.Session
	}
	for _, h := range s.Holdings {
		if h.Version.hasPartOf(t) && len(h.Version.Parts) == len(t.Mates) {
			for rank, part := range h.Version.Parts {
				t.Mates[rank] = cmp.Or(t.Mates[rank], part.Session)
			}
		}
	}
}

// Successors returns, for each rank, the newest peer that could replace t's mate of that rank. It returns nil if there is no such peer.
func (t *Trainer) Successors(peers []Status) (list []*Trainer) {
	for _, s := range peers {
		if o := s.Trainer; o != nil && o.Rank != t.Rank && o.accepts(t) && !t.accepts(o) {
			if list == nil {
				list = make([]*Trainer, len(t.Mates))
			}
			if list[o.Rank] == nil || list[o.Rank].Started < o.Started {
				list[o.Rank] = o
			}
		}
	}
	return list
}

// Publish prepares t for its next version. Mates that are no longer among the peers are replaced by their successors.
func (t *Trainer) Publish(peers []Status) {
	if !t.Published {
		t.startAfter(peers)
	}
	t.Published = true
	for rank, o := range t.Successors(peers) {
		if o != nil && !slices.ContainsFunc(peers, func(s Status) bool { return s.Session == t.Mates[rank] }) {
			t.Mates[rank] = o.Session
		}
	}
}

// startAfter raises t.Started above that of every version that the peers hold, so that runs are ordered correctly even if clocks differ.
func (t *Trainer) startAfter(peers []Status) {
	for _, s := range peers {
		for _, h := range s.Holdings {
			t.Started = max(t.Started, h.Version.Started+1)
		}
	}
}

// published returns the whole versions that live trainers offer.
func published(peers []Status) (list []Version) {
	type offer struct {
		*Trainer
		version Version
	}
	var offers []offer
	for _, s := range peers {
		for _, h := range s.Holdings {
			if t := s.Trainer; t != nil && h.State == Current && len(h.Version.Parts) == len(t.Mates) {
				offers = append(offers, offer{t, h.Version})
			}
		}
	}
	for _, first := range offers {
		if first.Rank != 0 {
			continue
		}
		v, ambiguous := Version{Number: first.version.Number, Parts: make([]Part, len(first.Mates))}, false
		var team []*Trainer
		for _, o := range append([]offer{first}, offers...) {
			if o.version.Number != v.Number || o.Rank == 0 && team != nil || !o.accepts(first.Trainer) || !first.accepts(o.Trainer) {
				continue
			}
			ambiguous = ambiguous || v.Parts[o.Rank] != Part{} || slices.ContainsFunc(team, func(t *Trainer) bool { return !t.accepts(o.Trainer) || !o.accepts(t) })
			v.Parts[o.Rank], v.Started, team = o.version.Parts[o.Rank], max(v.Started, o.version.Started), append(team, o.Trainer)
		}
		if v.complete() && !ambiguous {
			list = append(list, v)
		}
	}
	return list
}

// MixedRuns returns the number of a version that all ranks of a trainer offer, but under different names for their run, and those
// names. It returns 0 if there is no such version.
func MixedRuns(peers []Status) (number uint64, runs []string) {
	offers := map[uint64][]*Trainer{}
	for _, s := range peers {
		for _, h := range s.Holdings {
			if s.Trainer != nil && h.State == Current {
				offers[h.Version.Number] = append(offers[h.Version.Number], s.Trainer)
			}
		}
	}
	for n, trainers := range offers {
		ranks, names := map[int]bool{}, map[string]bool{}
		for _, t := range trainers {
			ranks[t.Rank], names[t.Run] = true, true
		}
		if n > number && len(names) > 1 && len(ranks) == len(trainers) && len(ranks) == len(trainers[0].Mates) {
			number, runs = n, slices.Sorted(maps.Keys(names))
		}
	}
	return number, runs
}

// Follower decides which run a worker follows.
//
// A worker never goes back to a run that started before its current one, and abandons a run once a later trainer has published. Nodes find
// each other through any peer, so without a job name they may belong to different jobs. In that case the worker trusts only the trainers in
// its configured peers (Status.Named), if one of them is running. A version from before their start counts only if a configured worker has
// it.
type Follower struct {
	HasJob  bool
	Started uint64 // Version.Started of the last version that the worker has switched to
	named   uint64 // the latest Started of any trainer in the configured peers
}

// Candidates returns the versions with this number that the worker may take, best first. For number 0 it returns the versions that are
// current on some node, so an update that no worker has switched to is dropped when its trainer ends. own are the worker's holdings.
func (f *Follower) Candidates(number uint64, own []Holding, peers []Status) (list []Version) {
	var all, named []*Trainer
	for _, s := range peers {
		if s.Trainer != nil {
			all = append(all, s.Trainer)
		}
		if s.Trainer != nil && s.Named && !f.HasJob {
			named, f.named = append(named, s.Trainer), max(f.named, s.Trainer.Started)
		}
	}
	leaders, newest := named, uint64(0)
	if named == nil {
		leaders = all
	}
	for _, t := range leaders {
		if t.Published {
			newest = max(newest, t.Started)
		}
	}
	allowed := func(v Version, fromNamed bool) bool {
		switch {
		case v.Started < max(f.Started, newest):
			return false
		case named == nil:
			return v.Started >= f.named || fromNamed
		}
		return slices.ContainsFunc(named, v.hasPartOf) || newest == 0 && fromNamed
	}
	add := func(v Version, ok bool) {
		if ok && (number == 0 || number == v.Number) && v.complete() && !slices.ContainsFunc(list, v.Within) {
			list = append(list, v)
		}
	}
	for _, v := range published(peers) {
		add(v, allowed(v, false))
	}
	for _, s := range peers {
		for _, h := range s.Holdings {
			add(h.Version, (number != 0 || h.State == Current) && allowed(h.Version, s.Named))
		}
	}
	for _, h := range own { // a worker keeps what it has, if there is nothing better
		add(h.Version, number == 0 && h.State == Current || number != 0 && allowed(h.Version, true))
	}
	slices.SortStableFunc(list, func(a, b Version) int {
		return cmp.Or(cmp.Compare(b.Started, a.Started), cmp.Compare(b.Number, a.Number))
	})
	return list
}
