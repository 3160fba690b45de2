package pg

import (
	"fmt"

	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/witness"
)

// terms returns the settings that this process proposes for a new world.
func (c *Config) terms() bootstrap.Terms {
	return bootstrap.Terms{Options: [optionsBytes]byte(c.Options.encode(nil)), Retain: c.Retain, Witness: witness.Shared(c.Witness)}
}

// reconcile compares this process's size and settings with the world's, and adopts the world's. The error names the first one that
// differs. A joiner is checked only for the settings that it was given explicitly.
func (c *Config) reconcile(id *bootstrap.Identity, joiner bool, given *Config) error {
	if !(joiner && c.Rejoin) && id.Size != c.Size || !c.Rejoin && id.Capacity != c.Capacity {
		return &bootstrap.Mismatch{Why: fmt.Sprintf("this rank has world size %d (capacity %d), but the others have %d (capacity %d): use the same on all ranks",
			c.Size, c.Capacity, id.Size, id.Capacity)}
	}
	world, by := id.Terms, id.By
	o, g, w := &c.Options, &given.Options, new(Options)
	w.decode(world.Options[:])
	for _, x := range []struct {
		name        string
		here, there any
		given       bool
	}{
		{"SERRY_DEPTH (Config.Options.Depth)", o.Depth, w.Depth, g.Depth != 0},
		{"SERRY_RETAIN_BYTES (Config.Retain)", c.Retain, world.Retain, given.Retain != 0},
		{"SERRY_WITNESS (Config.Witness)", witnessName(witness.Shared(c.Witness)), witnessName(world.Witness), given.Witness != ""},
		{"SERRY_PLAN (Config.Options.Plan)", o.Plan, w.Plan, g.Plan != 0},
		{"SERRY_ANY_ORDER (Config.Options.AnyOrder)", o.AnyOrder, w.AnyOrder, g.AnyOrder},
		{"Config.Options.SlotBytes", o.SlotBytes, w.SlotBytes, g.SlotBytes != 0},
		{"Config.Options.Mode", o.Mode, w.Mode, g.Mode != 0},
		{"Config.Options.Pairs", o.Pairs, w.Pairs, g.Pairs},
		{"Config.Options.ManualResume", o.ManualResume, w.ManualResume, g.ManualResume},
		{"Config.Options.KeepMessages", o.KeepMessages, w.KeepMessages, g.KeepMessages},
	} {
		if x.here != x.there && (x.given || !joiner) {
			return &bootstrap.Mismatch{Why: fmt.Sprintf("%s is %v here, on rank %d, but %v in the world that rank %d started: use the same on all ranks", x.name, x.here, c.Rank, x.there, by)}
		}
	}
	timeout := o.Timeout
	c.Options, c.Retain = *w, world.Retain
	if !joiner {
		o.Timeout = max(o.Timeout, timeout)
	}
	if c.Witness == "" {
		c.Witness = world.Witness
	}
	return nil
}

func witnessName(witness string) string {
	if witness == "" {
		return "not set"
	}
	return witness
}
