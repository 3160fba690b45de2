package fault

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"time"
)

// Replayed is the result of Replay.
type Replayed struct {
	Self  ID
	Epoch uint64 // the epoch of the last view
	Steps int    // the number of steps whose effects matched the tape
	Cut   int    // the length of an incomplete last entry, which a process leaves if it is killed during a write
	Full  bool   // the tape had reached its limit
	// Differs describes the first step whose effects do not match the tape, at which the replay stopped. It is empty if all match.
	Differs string
}

// Replay runs a tape through a new machine, and stops at the first step whose effects differ from the recorded ones. It returns an
// error if the tape cannot be read.
//
// If say is not nil, it is called for each event, each call to the Board, and each effect other than Timer. It gets a sentence, and a
// list of all fields. A process that has joined several times has several machines on its tape, and r describes the last one.
func Replay(tape []byte, say func(line, fields string)) (r Replayed, err error) {
	if !IsTape(tape) {
		return r, errors.New("not a membership log, or one written by another serry release")
	}
	p := player{say: say}
	rest := tape[min(len(tape), len(tapeMagic)):]
	for len(rest) >= entryHead {
		// the tape of another machine starts here; the magic bytes cannot be mistaken for an entry's length
		if next, ok := bytes.CutPrefix(rest, []byte(tapeMagic)); ok {
			p, rest = player{say: say}, next
			continue
		}
		n, sum := binary.LittleEndian.Uint32(rest), binary.LittleEndian.Uint32(rest[4:])
		if uint64(n) > uint64(len(rest)-entryHead) {
			break
		}
		b := rest[entryHead : entryHead+n]
		if crc32.Checksum(b, castagnoli) != sum {
			return r, fmt.Errorf("the log is damaged at byte %d, after %d steps", len(tape)-len(rest), r.Steps)
		}
		rest = rest[entryHead+n:]
		p.entry(b)
		if p.err != nil {
			return r, fmt.Errorf("step %d of the log cannot be decoded: %w", r.Steps+1, p.err)
		}
		if p.m != nil {
			r.Self, r.Epoch = p.m.self, p.m.view.Epoch
		}
		r.Full = p.full
		if p.full {
			continue
		}
		if p.differs != "" {
			r.Differs = fmt.Sprintf("step %d of rank %d (incarnation %d), %s: %s", r.Steps+1, r.Self.Slot, r.Self.Inc, p.event(), p.differs)
			return r, nil
		}
		r.Steps++
	}
	r.Cut = len(rest)
	return r, nil
}

// IsTape reports whether b could be the beginning of a tape of this release.
func IsTape(b []byte) bool {
	n := min(len(b), len(tapeMagic))
	return string(b[:n]) == tapeMagic[:n]
}

// player replays the entries of one machine. It is also that machine's Board, and answers its reads from the tape.
type player struct {
	say     func(line, fields string) // receives the description of each step; may be nil
	m       *Machine
	now     Time
	ev      any // the event of the current step
	full    bool
	err     error
	differs string

	calls []boardCall // the recorded calls of this step that the machine has not made yet
}

func (p *player) entry(b []byte) {
	c := &codec{b: b, dec: true}
	c.time(&p.now)
	ev := c.get(eventTypes, "event")
	p.ev = ev
	_, p.full = ev.(tapeEnd)
	first, isFirst := ev.(tapeStart)
	if c.err == nil && !p.full && isFirst != (p.m == nil) {
		c.fail(errors.New("fault: a machine begins once, and first"))
	}
	p.err = c.err
	if p.err != nil || p.full {
		return
	}
	if p.say != nil {
		p.say(fmt.Sprintf("at %v: %s", p.now.Round(time.Microsecond), describe(ev)), detail(ev))
	}
	p.calls = nil
	for len(c.b) > 0 && c.more() {
		var x boardCall
		c.call(&x)
		if c.err != nil {
			break
		}
		p.calls = append(p.calls, x)
		if p.say != nil {
			p.say("    "+x.describe(), x.String())
		}
	}
	p.err = c.err
	if p.err != nil {
		return
	}
	es, panicked := p.step(p.now, ev, first)
	want := c.b
	if len(want) == 0 { // the entry has no effects because the machine panicked in this step
		if p.say != nil {
			p.say("    it panicked", "")
		}
		if panicked == nil {
			p.differs = "it panicked then, but not in the replay"
		}
	}
	var got codec
	got.effects(es)
	theirs, err := parseEffects(want)
	if p.say != nil {
		p.sayEffects(theirs)
	}
	switch {
	case panicked != nil:
		p.differs = fmt.Sprintf("it panics: %v", panicked)
	case p.differs != "":
	case len(p.calls) > 0:
		p.differs = fmt.Sprintf("the replay omits this access to the host's shared records: %s", &p.calls[0])
	case !bytes.Equal(got.b, want):
		p.differs = difference(es, theirs, err)
	}
}

func (p *player) event() string { return fmt.Sprintf("at %v: %s", p.now, detail(p.ev)) }

// sayEffects describes the effects of a step. A message with several recipients gets one line.
func (p *player) sayEffects(es []Effect) {
	for i := 0; i < len(es); i++ {
		s, ok := es[i].(Send)
		if _, is := es[i].(Timer); is {
			p.say("", detail(es[i]))
			continue
		}
		if !ok || s.To.Inc == 0 {
			p.say("    "+describe(es[i]), detail(es[i]))
			continue
		}
		to, what := SetOf(s.To.Slot), detail(s.Msg)
		for ; i+1 < len(es); i++ {
			next, ok := es[i+1].(Send)
			if !ok || next.To.Inc == 0 || detail(next.Msg) != what {
				break
			}
			to.Add(next.To.Slot)
		}
		p.say(fmt.Sprintf("    tells %s: %s", describeRanks(to), describeMsg(s.Msg)), "Send{"+what+"}")
	}
}

// step passes the event to the machine, or creates the machine for the first entry.
func (p *player) step(now Time, ev any, first tapeStart) (es []Effect, panicked any) {
	defer func() { panicked = recover() }()
	if p.m != nil {
		return p.m.Step(now, ev.(Event)), nil
	}
	if first.HasBoard {
		first.Board = p
	}
	p.m, es = New(first.Config, now)
	return es, nil
}

// next checks the machine's call to the Board against the next recorded call, and returns the recorded one.
func (p *player) next(x boardCall) boardCall {
	var want boardCall
	if len(p.calls) > 0 {
		want = p.calls[0]
		p.calls = p.calls[1:]
		if x.Read && want.Read && x.ID == want.ID {
			return want
		}
		var a, b codec
		a.call(&x)
		if !want.Read {
			b.call(&want)
		}
		if bytes.Equal(a.b, b.b) {
			return want
		}
	}
	if p.differs == "" {
		p.differs = fmt.Sprintf("the replay accesses the host's shared records with: %s; recorded: %s", &x, &want)
	}
	return boardCall{}
}

// Publish implements Board.
func (p *player) Publish(r Record) { p.next(boardCall{Record: r}) }

// Read implements Board.
func (p *player) Read(id ID) (Record, bool) {
	x := p.next(boardCall{Read: true, ID: id})
	return x.Record, x.OK
}

func (x *boardCall) String() string {
	switch {
	case !x.Read && x.Epoch == 0:
		return "nothing"
	case !x.Read:
		return "publish " + detail(x.Record)
	case x.OK:
		return fmt.Sprintf("read %s: %s", detail(x.ID), detail(x.Record))
	}
	return fmt.Sprintf("read %s: nothing", detail(x.ID))
}

func parseEffects(b []byte) (es []Effect, err error) {
	c := &codec{b: b, dec: true}
	for len(b) > 0 && c.more() {
		if e, ok := c.get(effectTypes, "effect").(Effect); ok && c.err == nil {
			es = append(es, e)
		}
	}
	if c.err == nil && len(c.b) > 0 {
		c.fail(errTrailer)
	}
	return es, c.err
}

// difference describes the first difference between the replayed and the recorded effects.
func difference(now, then []Effect, err error) string {
	if err != nil {
		return fmt.Sprintf("the recorded output cannot be decoded (%v); the replay gives: %s", err, details(now))
	}
	at := func(es []Effect, i int) string {
		if i < len(es) {
			return detail(es[i])
		}
		return "nothing more"
	}
	for i := range max(len(now), len(then)) {
		var a, b codec
		if i < len(now) && i < len(then) {
			a.put(effectTypes, now[i])
			b.put(effectTypes, then[i])
			if bytes.Equal(a.b, b.b) {
				continue
			}
		}
		return fmt.Sprintf("output %d of the replay is: %s; recorded: %s", i+1, at(now, i), at(then, i))
	}
	return "the same effects in another form"
}
