package pg

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/serry-project/serry/pg/internal/experts"
)

// CheckLoad returns why LoadExperts cannot be called with this name, or nil.
func (p epPort) CheckLoad(name string) error {
	if p.g.proc.cfg.LoadExperts == nil {
		return errors.New("the world was joined without a function that loads experts: " +
			"set pg.Config.LoadExperts (load_experts in serry_config or serry.Options)")
	}
	for _, g := range p.g.w.Groups() {
		if _, taken := g.forEP.expertTable()[name]; taken && g != p.g {
			return fmt.Errorf("another buffer has loaded experts as %q: close it, or use another name", name)
		}
	}
	return nil
}

// LoadExperts records the experts of each rank of the group, for replacements, and has the program load
// those of this rank unless it has them. After an error the caller must quit the group.
func (p epPort) LoadExperts(name string, byRank [][]int) error {
	before, after := p.g.forEP.expertTable(), experts.Table{}
	maps.Copy(after, before)
	after[name] = byRank
	p.g.forEP.experts.Store(&after)
	defer p.Loading(p.Timeout())()
	return p.g.proc.cfg.loadOutdated(before.Of(p.g.rank), after.Of(p.g.rank))
}

// loadOutdated has the program load what is wanted and not loaded yet, and adds that to loaded.
func (c *Config) loadOutdated(loaded, wanted experts.Share) error {
	for _, name := range loaded.Outdated(wanted) {
		if err := c.LoadExperts(name, slices.Clone(wanted[name])); err != nil {
			return fmt.Errorf("loading the experts of %q: %w", name, err)
		}
		loaded[name] = wanted[name]
	}
	return nil
}

// expertsOf returns the experts of a world rank, in the groups that this process shares with it.
func (w *World) expertsOf(rank int) experts.Share {
	share := experts.Share{}
	for _, g := range w.Groups() {
		if i := slices.Index(g.worldRanks, rank); i >= 0 {
			maps.Copy(share, g.forEP.expertTable().Of(i))
		}
	}
	return share
}

// queryMembers is added to the rank in a query, to get the members' addresses too.
const queryMembers = 1 << 31

// answerQuery tells a replacement the experts of its rank. Any goroutine may call it.
func (w *World) answerQuery(query uint32) []byte {
	view, rank := w.views.current(), int(query&^queryMembers)
	if view == nil || w.proc.overErr() != nil {
		return experts.Answer{}.Encode()
	}
	a := experts.Answer{Member: true, Share: w.expertsOf(rank)}
	for _, m := range view.Members {
		if query&queryMembers != 0 && m.Slot != rank {
			a.Others = append(a.Others, m.Addr)
		}
	}
	return a.Encode()
}
