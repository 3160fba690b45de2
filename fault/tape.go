package fault

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"time"
)

// Tape records all inputs and outputs of a Machine, so that Replay can show them and check that they are reproducible. To record, a
// driver creates and steps its machine through the Tape's methods. A nil *Tape records nothing.
type Tape struct {
	// Write receives the record of each step, before the step's effects are carried out. It must not keep the slice.
	Write func([]byte)
	// Limit is how many bytes are written at most (0: 64 MiB). The last entry then says that the tape is full.
	Limit int

	written int
	full    bool
	c       codec // holds the entry that is being written
}

// The form of a tape: tapeMagic, and then an entry for each step:
//
//	+--------+----------+------+------+--------+-------+---------+
//	| length | checksum | time | type | fields | calls | effects |
//	+--------+----------+------+------+--------+-------+---------+
//	  4 bytes  CRC32C     each in the wire form of codec.go
//
// Length and checksum are little endian, and cover the rest of the entry. The first entry holds a Config, and each later one an event.
// The calls are those to the Board, in order. In both lists, a byte 1 precedes each item and a byte 0 follows the last. If the machine
// has panicked, the entry ends early. If the process was killed during a write, the last entry is incomplete.
const (
	tapeMagic = "serry tape 9\n"
	tapeLimit = 64 << 20
	entryHead = 8
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// New calls the package's function New, and records the call.
func (t *Tape) New(cfg Config, now Time) (m *Machine, es []Effect) {
	if t == nil {
		return New(cfg, now)
	}
	if t.Limit == 0 {
		t.Limit = tapeLimit
	}
	t.put([]byte(tapeMagic))
	t.begin(now, tapeStart{cfg, cfg.Board != nil})
	defer t.end()
	if cfg.Board != nil {
		cfg.Board = tapedBoard{t, cfg.Board}
	}
	m, es = New(cfg, now)
	t.effects(es)
	return m, es
}

// Step calls m.Step, and records the call.
func (t *Tape) Step(m *Machine, now Time, ev Event) []Effect {
	if t == nil || t.full || m.over {
		return m.Step(now, ev)
	}
	t.begin(now, ev)
	defer t.end() // write the entry even if the machine panics
	es := m.Step(now, ev)
	t.effects(es)
	return es
}

func (t *Tape) begin(now Time, ev any) {
	t.c = codec{b: append(t.c.b[:0], make([]byte, entryHead)...)}
	t.c.time(&now)
	t.c.put(eventTypes, ev)
}

func (t *Tape) effects(es []Effect) {
	t.c.b = append(t.c.b, 0)
	t.c.effects(es)
}

func (t *Tape) end() {
	if t.written+len(t.c.b) > t.Limit {
		t.full = true
		t.begin(0, tapeEnd{})
	}
	b := t.c.b
	binary.LittleEndian.PutUint32(b, uint32(len(b)-entryHead))
	binary.LittleEndian.PutUint32(b[4:], crc32.Checksum(b[entryHead:], castagnoli))
	t.put(b)
	if cap(b) > 1<<20 {
		t.c.b = nil // do not keep a large buffer
	}
}

func (t *Tape) put(b []byte) {
	t.written += len(b)
	t.Write(b)
}

// tapedBoard is a Board whose calls are recorded.
type tapedBoard struct {
	t *Tape
	Board
}

func (b tapedBoard) Publish(r Record) {
	b.t.c.call(&boardCall{Record: r})
	b.Board.Publish(r)
}

func (b tapedBoard) Read(id ID) (Record, bool) {
	r, ok := b.Board.Read(id)
	b.t.c.call(&boardCall{Read: true, ID: id, OK: ok, Record: r})
	return r, ok
}

// boardCall records one call of Board.Publish, or one call of Board.Read with its result.
type boardCall struct {
	Read bool
	ID   ID
	OK   bool
	Record
}

// call encodes or decodes one recorded call to the Board.
func (c *codec) call(p *boardCall) {
	if !c.dec {
		c.b = append(c.b, 1)
	}
	c.bool(&p.Read)
	if p.Read {
		c.id(&p.ID)
		c.bool(&p.OK)
		if !p.OK {
			return
		}
	}
	c.u64(&p.Epoch)
	c.ballot(&p.Promised)
	c.ballot(&p.Accepted)
	c.bytes(&p.Value, maxEntry)
	list(c, &p.Past, maxGroups, func(c *codec, b *[]byte) { c.bytes(b, maxEntry) })
}

func (c *codec) effects(es []Effect) {
	c.last = nil
	for _, e := range es {
		c.b = append(c.b, 1)
		c.put(effectTypes, e)
	}
	c.b = append(c.b, 0)
}

// more decodes whether another item of a list follows.
func (c *codec) more() bool {
	var is bool
	c.bool(&is)
	return is && c.err == nil
}

const maxEntry = 1 << 30

// tapeStart is the first entry of a tape.
type tapeStart struct {
	Config
	HasBoard bool
}

// tapeEnd is the last entry of a tape that has reached its limit.
type tapeEnd struct{}

// eventTypes and effectTypes are in the order of their type bytes, from 1. New types must be appended.
var (
	eventTypes = []wireType{
		wireTypeOf[tapeStart](), wireTypeOf[tapeEnd](), wireTypeOf[Received](), wireTypeOf[Died](), wireTypeOf[Silent](), wireTypeOf[Heard](),
		wireTypeOf[Closed](), wireTypeOf[Created](), wireTypeOf[Dropped](), wireTypeOf[Overdue](), wireTypeOf[Waiting](), wireTypeOf[Abort](),
		wireTypeOf[Leave](), wireTypeOf[JoinAsk](), wireTypeOf[Entered](), wireTypeOf[Quiet](), wireTypeOf[Witnessed](), wireTypeOf[Tick](),
		wireTypeOf[Carrying](), wireTypeOf[Depart](), wireTypeOf[Stalled](), wireTypeOf[Faint](), wireTypeOf[Mismatched](),
		wireTypeOf[Busy](),
	}
	effectTypes = []wireType{
		wireTypeOf[Send](), wireTypeOf[Close](), wireTypeOf[Reopen](), wireTypeOf[Install](), wireTypeOf[Timer](), wireTypeOf[AskWaiting](),
		wireTypeOf[AskWitness](), wireTypeOf[Hold](), wireTypeOf[Release](), wireTypeOf[Evicted](), wireTypeOf[NoQuorum](), wireTypeOf[Left](),
		wireTypeOf[Note](),
	}
)

func (c *codec) time(p *Time) {
	v := uint64(*p)
	c.u64(&v)
	if c.dec {
		*p = Time(v)
	}
}

// msg encodes or decodes a message as AppendMsg does, preceded by its length. A message that repeats the previous one, as in a broadcast,
// is stored as length 0.
func (c *codec) msg(p *Msg) {
	if !c.dec {
		b := AppendMsg(nil, *p)
		if string(b) == string(c.last) {
			c.b = append(c.b, 0)
			return
		}
		c.bytes(&b, maxEntry)
		c.last = b
		return
	}
	var b []byte
	c.bytes(&b, maxEntry)
	if len(b) == 0 {
		b = c.last
	}
	if c.err != nil {
		return
	}
	m, err := ParseMsg(b)
	if err != nil {
		c.fail(err)
		return
	}
	*p, c.last = m, b
}

func codeGroupDone(c *codec, p *GroupDone) {
	c.u64(&p.Group)
	list(c, &p.Done, MaxSlots, codeDone)
	c.u64(&p.Issued)
	c.u64(&p.Owes)
}

func (p *tapeStart) code(c *codec) {
	c.id(&p.Self)
	c.view(&p.View)
	list(c, &p.Groups, maxGroups, codeGroup)
	c.value(&p.Change)
	c.set(&p.Gained)
	c.bytes(&p.Attach, maxAttach)
	c.bool(&p.HasBoard)
	c.bool(&p.Witness)
	c.bool(&p.Stateless)
	for _, d := range []*Time{&p.HeartbeatLimit, &p.BallotTimeout, &p.AskTimeout, &p.WitnessLimit, &p.QuorumTimeout} {
		c.time(d)
		if c.dec && *d != 0 && (*d < 100*time.Microsecond || *d > 24*time.Hour) {
			c.fail(fmt.Errorf("fault: a limit of %v: no machine begins with less than 100 microseconds, or more than a day", *d))
		}
	}
}

func (p *tapeEnd) code(*codec) {}

func (p *Received) code(c *codec) {
	c.id(&p.From)
	c.nonce(&p.Nonce)
	c.msg(&p.Msg)
}

func (p *Died) code(c *codec)     { c.id(&p.ID) }
func (p *Silent) code(c *codec)   { c.id(&p.ID) }
func (p *Stalled) code(c *codec)  { c.id(&p.ID) }
func (p *Faint) code(c *codec)    { c.set(&p.Slots) }
func (p *Carrying) code(c *codec) { c.id(&p.ID) }
func (p *Heard) code(c *codec)    { c.id(&p.ID) }

func (p *Closed) code(c *codec) {
	c.ballot(&p.Ballot)
	list(c, &p.Groups, maxGroups, codeGroupDone)
}

func (p *Created) code(c *codec) {
	codeGroup(c, &p.Group)
	c.u64(&p.Epoch)
}

func (p *Dropped) code(c *codec) { c.u64(&p.Group) }

func (p *Overdue) code(c *codec) {
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.set(&p.Missing)
}

func (p *Waiting) code(c *codec) {
	c.u64(&p.Token)
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.set(&p.Missing)
	c.u64(&p.Arrived)
	c.u64(&p.Owes)
	c.bool(&p.Held)
	c.bool(&p.Concurrent)
	c.time(&p.Waited)
	p.Caller.code(c)
}

func (p *Mismatched) code(c *codec) {
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.id(&p.Peer)
	c.text(&p.Reason)
	c.time(&p.Timeout)
	codeCause(c, &p.Cause)
}

func (p *Abort) code(c *codec) {
	c.u64(&p.Group)
	c.text(&p.Reason)
}

func (p *Depart) code(c *codec) {
	c.u64(&p.Group)
	c.set(&p.Slots)
}

func (p *Leave) code(*codec) {}

func (p *JoinAsk) code(c *codec) {
	codeMember(c, &p.Member)
	c.u64(&p.Epoch)
}

func (p *Busy) code(c *codec)    { c.u64(&p.Count) }
func (p *Entered) code(c *codec) { c.u64(&p.Count) }

func (p *Quiet) code(c *codec) {
	c.u64(&p.Count)
	c.bytes(&p.Attach, maxEntry)
	list(c, &p.Groups, maxGroups, codeGroupDone)
}

func (p *Witnessed) code(c *codec) {
	c.bytes(&p.Held, maxEntry)
	c.text(&p.Err)
}

func (p *Tick) code(*codec) {}

func (p *Send) code(c *codec) {
	c.id(&p.To)
	c.nonce(&p.Nonce)
	c.msg(&p.Msg)
}

func (p *Close) code(c *codec) {
	c.ballot(&p.Ballot)
	list(c, &p.Groups, maxGroups, codeU64)
}

func (p *Reopen) code(c *codec) {
	c.ballot(&p.Ballot)
	list(c, &p.Groups, maxGroups, codeU64)
}

func (p *Install) code(c *codec) {
	c.view(&p.View)
	list(c, &p.Cuts, maxGroups, codeCut)
	c.members(&p.Lost)
	list(c, &p.Causes, MaxSlots, codeCause)
	c.members(&p.Joined)
	c.u64(&p.At)
	c.text(&p.Why)
}

func codeCause(c *codec, p *Cause) { small(c, p, uint64(causeEnd)-1, "cause") }

func (p *Timer) code(c *codec) { c.time(&p.At) }

func (p *AskWaiting) code(c *codec) {
	c.set(&p.Without)
	c.u64(&p.Token)
	c.u64(&p.Group)
	c.u64(&p.Seq)
}

func (p *AskWitness) code(c *codec) {
	c.bytes(&p.Old, maxEntry)
	c.bytes(&p.New, maxEntry)
	c.time(&p.Within)
}

func (p *Hold) code(c *codec) {
	c.u64(&p.Count)
	c.set(&p.In)
}

func (p *Release) code(*codec) {}

func (p *Evicted) code(c *codec) {
	c.u64(&p.Epoch)
	c.text(&p.Why)
}

func (p *NoQuorum) code(c *codec) { c.text(&p.Why) }
func (p *Left) code(c *codec)     { c.bool(&p.Last) }
func (p *Note) code(c *codec)     { c.text(&p.Text) }
