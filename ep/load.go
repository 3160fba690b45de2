package ep

import (
	"fmt"
	"strings"

	"github.com/serry-project/serry/ep/route"
)

// LoadExperts makes sure that the program has the weights of Experts, by calling pg.Config.LoadExperts with
// name. All ranks call it with the same name, before the Buffer's first step. It waits for no other rank.
//
// A replacement has loaded its experts in pg.Join, while the other ranks went on serving, so there the call
// returns at once. From now on SetPlacement loads too, if it changes this rank's experts.
//
// A rank is not late while it loads. The others wait for as long as its process reads from storage or fills memory.
// They evict it after ten timeouts without that, or after one timeout and 270 s if that is sooner.
//
// The name tells the program which weights are meant. Each Buffer with a placement of its own, such as one
// derived for a layer, needs its own name. A derived Buffer that uses a name again takes it over.
//
// If loading fails, this rank leaves the Buffer, and is a lost rank for the others. LoadExperts needs a
// Buffer from New. Do not use it with package elastic, which moves the weights itself.
func (b *Buffer) LoadExperts(name string) error {
	if b.closed {
		return ErrClosed
	}
	groups, err := b.needsNew("LoadExperts")
	if err != nil {
		return err
	}
	return b.loader.load(groups, name, b.cfg.Placement)
}

// loader has the program load the experts of one Buffer, and tells the group what a replacement must load.
type loader struct {
	name string // of the weights, or "" before the first load
}

func (l *loader) load(groups *privateGroups, name string, p *route.Placement) error {
	switch {
	case name == "" || strings.ContainsRune(name, 0):
		return fmt.Errorf("ep: the name of the experts is %q: it must not be empty or have a zero byte", name)
	case l.name != "" && l.name != name:
		return fmt.Errorf("ep: this buffer has loaded its experts as %q already", l.name)
	case groups.err != nil:
		return groups.err
	}
	port := groups.dispatch.g.Internal(portKey)
	if err := port.CheckLoad(name); err != nil {
		return fmt.Errorf("ep: %w", err)
	}
	l.name = name
	byRank := make([][]int, p.Ranks)
	for expert, holders := range p.Replicas {
		for _, rank := range holders {
			byRank[rank] = append(byRank[rank], expert)
		}
	}
	err := port.LoadExperts(name, byRank)
	if err != nil {
		err = fmt.Errorf("ep: rank %d has left the buffer: %w", groups.core.rank, err)
		groups.leave(err)
	}
	return err
}
