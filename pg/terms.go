package pg

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/witness"
)

// terms are what has to be equal on all ranks of a world: who differed would wait for bytes that never come, or take a
// result for complete that others still need. The founder that is first writes its own for all (identity). Checksums need
// no term: a link has them unless one of its two sides wants none.
type terms struct {
	opts    Options
	retain  int
	witness string // as witness.Shared has it; "": none
}

// unlike is the error of a rank that was started otherwise than the others, and of those who cannot found a world because of it.
// To start them again mends nothing.
type unlike struct{ why string }

func (e *unlike) Error() string { return e.why }

func (e *unlike) Is(target error) bool { return target == ErrMismatch }

// termsBytes is the size of encoded terms without a witness: options (26), retain (8), length of the witness (2), witness.
const termsBytes = optionsBytes + 10

func (t *terms) encode(b []byte) []byte {
	le := binary.LittleEndian
	b = le.AppendUint64(t.opts.encode(b), uint64(t.retain))
	return append(le.AppendUint16(b, uint16(len(t.witness))), t.witness...)
}

// decode reads terms from the beginning of b, and returns what follows; ok false: they are cut off.
func (t *terms) decode(b []byte) (rest []byte, ok bool) {
	if len(b) < termsBytes {
		return nil, false
	}
	t.opts.decode(b)
	t.retain = int(binary.LittleEndian.Uint64(b[optionsBytes:]))
	n := int(binary.LittleEndian.Uint16(b[optionsBytes+8:]))
	if b = b[termsBytes:]; len(b) < n {
		return nil, false
	}
	t.witness = string(b[:n])
	return b[n:], true
}

// agree compares the size and terms of this process with those of the world. The error names the first that differs. A
// newcomer takes over what was not given to it.
func (c *Config) agree(id *identity, newcomer bool, given *Config) error {
	if !(newcomer && c.Rejoin) && id.size != c.Size || !c.Rejoin && id.capacity != c.Capacity {
		return &unlike{fmt.Sprintf("this rank has world size %d (capacity %d), but the others have %d (capacity %d): use the same on all ranks",
			c.Size, c.Capacity, id.size, id.capacity)}
	}
	world, by := id.terms, id.by
	o, g, w := &c.Options, &given.Options, &world.opts
	for _, x := range []struct {
		name        string
		here, there any
		given       bool
	}{
		{"SERRY_DEPTH (Config.Options.Depth)", o.Depth, w.Depth, g.Depth != 0},
		{"SERRY_RETAIN_BYTES (Config.Retain)", c.Retain, world.retain, given.Retain != 0},
		{"SERRY_WITNESS (Config.Witness)", named(witness.Shared(c.Witness)), named(world.witness), given.Witness != ""},
		{"SERRY_PLAN (Config.Options.Plan)", o.Plan, w.Plan, g.Plan != 0},
		{"SERRY_ANY_ORDER (Config.Options.AnyOrder)", o.AnyOrder, w.AnyOrder, g.AnyOrder},
		{"Config.Options.SlotBytes", o.SlotBytes, w.SlotBytes, g.SlotBytes != 0},
		{"Config.Options.Mode", o.Mode, w.Mode, g.Mode != 0},
		{"Config.Options.Pairs", o.Pairs, w.Pairs, g.Pairs},
		{"Config.Options.ManualResume", o.ManualResume, w.ManualResume, g.ManualResume},
		{"Config.Options.KeepMessages", o.KeepMessages, w.KeepMessages, g.KeepMessages},
	} {
		if x.here != x.there && (x.given || !newcomer) {
			return &unlike{fmt.Sprintf("%s is %v here, on rank %d, but %v in the world that rank %d started: use the same on all ranks", x.name, x.here, c.Rank, x.there, by)}
		}
	}
	timeout := o.Timeout
	c.Options, c.Retain = world.opts, world.retain
	if !newcomer {
		o.Timeout = max(o.Timeout, timeout)
	}
	if c.Witness == "" {
		c.Witness = world.witness
	}
	return nil
}

func named(witness string) string {
	if witness == "" {
		return "not set"
	}
	return witness
}

// optionsBytes is the size of encoded Options: mode (1), pairs (1), manual (1), timeout (8), slot bytes (8), depth (4),
// plan (1), any order (1), keep messages (1).
const optionsBytes = 26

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
