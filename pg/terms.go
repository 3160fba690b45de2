package pg

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/witness"
)

// terms returns what this process proposes for a new world.
func (c *Config) terms() bootstrap.Terms {
	return bootstrap.Terms{Options: [optionsBytes]byte(c.Options.encode(nil)), Retain: c.Retain, Witness: witness.Shared(c.Witness)}
}

// agree compares the size and terms of this process with those of the world. The error names the first that differs. A
// newcomer takes over what was not given to it.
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

// optionsBytes is the size of encoded Options: mode (1), pairs (1), manual (1), timeout (8), slot bytes (8), depth (4),
// plan (1), any order (1), keep messages (1).
const optionsBytes = bootstrap.OptionsBytes

func (o *Options) encode(b []byte) []byte {
	le := binary.LittleEndian
	b = append(b, byte(o.Mode), bit(o.Pairs), bit(o.ManualResume))
	b = le.AppendUint64(b, uint64(o.Timeout))
	b = le.AppendUint64(b, uint64(o.SlotBytes))
	return append(le.AppendUint32(b, uint32(o.Depth)), byte(o.Plan), bit(o.AnyOrder), bit(o.KeepMessages))
}

func (o *Options) decode(b []byte) {
	le := binary.LittleEndian
	*o = Options{
		Mode: Mode(b[0]), Pairs: b[1] == 1, ManualResume: b[2] == 1,
		Timeout: time.Duration(le.Uint64(b[3:])), SlotBytes: int(le.Uint64(b[11:])), Depth: int(le.Uint32(b[19:])),
		Plan: plan.ID(b[23]), AnyOrder: b[24] == 1, KeepMessages: b[25] == 1,
	}
}

// shared returns the options that have to be equal on all members.
func (o Options) shared() Options {
	o.Timeout = 0
	return o
}

func bit(b bool) byte {
	if b {
		return 1
	}
	return 0
}
