package fault

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
)

// The wire form of a message:
//
//	+---------+------+-------------------------------------------+
//	| version | type | fields in the order of the code methods   |
//	+---------+------+-------------------------------------------+
//	  1 byte   1 byte
//
//	integer   unsigned varint (encoding/binary)
//	bool      one byte, 0 or 1
//	slot      varint of slot+1 (0: none)
//	text      varint length, bytes; at most maxText
//	bytes     varint length, bytes; at most a limit of the field
//	set       varint n <= 16, then n words of 8 bytes, little endian; the last one is not zero
//	list      varint n, then n items; n is at most a limit of the field, and at most the bytes that are left
//
// A Value in a Board record is encoded in the same way, but without the version and the type. The witness's register holds a version
// (witnessVersion), followed by the fields of witnessRecord.
const (
	wireVersion = 6

	maxText   = 4096
	maxAddr   = 4096
	maxAttach = 24 << 20 // pg.MaxAttach, and the records of the groups before it
	maxGroups = 1 << 16
)

var (
	errShort   = errors.New("fault: message is cut short")
	errTrailer = errors.New("fault: bytes follow the message")
)

// codec either encodes or decodes, so that one method describes each type for both directions.
type codec struct {
	b    []byte // the output so far, or the remaining input
	dec  bool
	last []byte // on a tape: the previous message, which a repetition refers to
	err  error
}

func (c *codec) fail(err error) {
	if c.err == nil {
		c.err, c.b = err, nil
	}
}

func (c *codec) u64(p *uint64) {
	if !c.dec {
		c.b = binary.AppendUvarint(c.b, *p)
		return
	}
	v, n := binary.Uvarint(c.b)
	if n <= 0 {
		c.fail(errShort)
		return
	}
	*p, c.b = v, c.b[n:]
}

// limited encodes or decodes an integer that may not exceed max.
func (c *codec) limited(v, max uint64, what string) uint64 {
	c.u64(&v)
	if c.dec && v > max {
		c.fail(fmt.Errorf("fault: %s %d is more than %d", what, v, max))
		return 0
	}
	return v
}

// small encodes or decodes a number that may not exceed max. When encoding, it does not write *p, which other goroutines may be reading.
func small[T int | uint8 | uint16 | uint32 | Cause](c *codec, p *T, max uint64, what string) {
	if v := c.limited(uint64(*p), max, what); c.dec {
		*p = T(v)
	}
}

func (c *codec) u32(p *uint32) { small(c, p, 1<<32-1, "number") }

func (c *codec) bool(p *bool) {
	v := uint64(0)
	if *p {
		v = 1
	}
	v = c.limited(v, 1, "bool")
	if c.dec {
		*p = v == 1
	}
}

// slot encodes or decodes a rank, which may be -1.
func (c *codec) slot(p *int) {
	if v := c.limited(uint64(*p+1), MaxSlots, "slot"); c.dec {
		*p = int(v) - 1
	}
}

func (c *codec) nonce(p *Nonce) {
	if !c.dec {
		c.b = append(c.b, p[:]...)
	} else if len(c.b) < len(p) {
		c.fail(errShort)
	} else {
		c.b = c.b[copy(p[:], c.b):]
	}
}

func (c *codec) bytes(p *[]byte, max int) {
	n := c.limited(uint64(len(*p)), uint64(max), "length")
	if !c.dec {
		c.b = append(c.b, *p...)
		return
	}
	if n > uint64(len(c.b)) {
		c.fail(errShort)
		return
	}
	if n > 0 {
		*p = append([]byte(nil), c.b[:n]...)
		c.b = c.b[n:]
	}
}

func (c *codec) text(p *string) {
	if !c.dec {
		b := []byte(clip(*p))
		c.bytes(&b, maxText)
		return
	}
	var b []byte
	c.bytes(&b, maxText)
	*p = string(b)
}

// clip shortens a text to the limit of the wire format.
func clip(s string) string {
	if len(s) > maxText {
		s = s[:maxText-3] + "..."
	}
	return s
}

func (c *codec) set(p *Set) {
	n := len(p)
	for n > 0 && p[n-1] == 0 {
		n--
	}
	n = int(c.limited(uint64(n), uint64(len(p)), "words of a set"))
	for i := range n {
		if !c.dec {
			c.b = binary.LittleEndian.AppendUint64(c.b, p[i])
			continue
		}
		if len(c.b) < 8 {
			c.fail(errShort)
			return
		}
		p[i], c.b = binary.LittleEndian.Uint64(c.b), c.b[8:]
	}
	if c.dec && n > 0 && p[n-1] == 0 {
		c.fail(errors.New("fault: a set with zero words at its end"))
	}
}

// list encodes or decodes a list, and calls code for each item.
func list[T any](c *codec, p *[]T, max int, code func(*codec, *T)) {
	n := int(c.limited(uint64(len(*p)), uint64(max), "items of a list"))
	if c.dec {
		if n > len(c.b) {
			c.fail(errShort)
			return
		}
		if n > 0 {
			*p = make([]T, 0, min(n, 256))
		}
	}
	for i := range n {
		if c.dec {
			var zero T
			*p = append(*p, zero)
		}
		code(c, &(*p)[i])
		if c.err != nil {
			return
		}
	}
}

func codeU64(c *codec, p *uint64) { c.u64(p) }
func codeID(c *codec, p *ID)      { c.id(p) }

func (c *codec) id(p *ID) {
	c.slot(&p.Slot)
	if c.dec && p.Slot < 0 {
		c.fail(errors.New("fault: an identity without a slot"))
	}
	c.u32(&p.Inc)
}

func (c *codec) ballot(p *Ballot) {
	c.u32(&p.Num)
	small(c, &p.Slot, MaxSlots-1, "ballot slot")
}

func codeMember(c *codec, p *Member) {
	c.slot(&p.Slot) // -1 for a joiner that takes any rank
	c.u32(&p.Inc)
	c.nonce(&p.Nonce)
	c.u64(&p.Host)
	c.bytes(&p.Addr, maxAddr)
}

// members encodes or decodes a list of members, which must be sorted by rank.
func (c *codec) members(p *[]Member) {
	list(c, p, MaxSlots, codeMember)
	for i := range *p {
		if c.dec && ((*p)[i].Slot < 0 || i > 0 && (*p)[i].Slot <= (*p)[i-1].Slot) {
			c.fail(errors.New("fault: members out of order"))
			return
		}
	}
}

func (c *codec) view(p *View) {
	c.u64(&p.Epoch)
	small(c, &p.Size, MaxSlots, "size")
	small(c, &p.Capacity, MaxSlots, "capacity")
	c.members(&p.Members)
	list(c, &p.Incs, MaxSlots, (*codec).u32)
}

func codeGroup(c *codec, p *Group) {
	c.u64(&p.ID)
	c.set(&p.Slots)
	c.set(&p.Absent)
	c.set(&p.Active)
	c.u64(&p.Version)
	c.u64(&p.Cut)
	c.text(&p.Failed)
}

func codeCut(c *codec, p *Cut) {
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.text(&p.Fail)
	c.set(&p.Slots)
	c.set(&p.Absent)
}

func (c *codec) value(p *Value) {
	c.u64(&p.Epoch)
	c.set(&p.Stay)
	c.members(&p.New)
	for i := range p.New {
		if c.dec && p.Stay.Has(p.New[i].Slot) {
			c.fail(errors.New("fault: a newcomer in a slot that is taken"))
			return
		}
	}
	small(c, &p.Size, MaxSlots, "size")
	list(c, &p.Cuts, maxGroups, codeCut)
	c.u64(&p.At)
	c.text(&p.Why)
}

func codeSuspicion(c *codec, p *suspicion) {
	c.id(&p.ID)
	small(c, &p.Kind, uint64(causeEnd)-1, "kind")
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.text(&p.Why)
}

func codeCutRequest(c *codec, p *cutRequest) {
	c.u64(&p.Group)
	c.text(&p.Why)
	c.set(&p.Departing)
}

func codeReport(c *codec, p *report) {
	c.id(&p.From)
	c.u32(&p.N)
	c.set(&p.Silent)
	c.set(&p.Stalled)
	list(c, &p.Suspects, MaxSlots, codeSuspicion)
	list(c, &p.Fails, maxGroups, codeCutRequest)
}

func codeDone(c *codec, p *Done) {
	c.slot(&p.Slot)
	if c.dec && p.Slot < 0 {
		c.fail(errors.New("fault: a state without a slot"))
	}
	c.u64(&p.Seq)
}

func codeGroupProgress(c *codec, p *groupProgress) {
	c.u64(&p.Group)
	list(c, &p.Done, MaxSlots, codeDone)
	c.u64(&p.Issued)
	c.u64(&p.Owes)
	c.set(&p.Slots)
	c.set(&p.Absent)
	c.u32(&p.Order)
}

func (p *catchUpRequest) code(c *codec) { c.u64(&p.Epoch) }

func (p *evictionNotice) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.At)
	c.text(&p.Why)
}

func (p *prepare) code(c *codec) {
	c.u64(&p.Epoch)
	c.ballot(&p.Ballot)
	list(c, &p.Suspects, MaxSlots, codeSuspicion)
	list(c, &p.Groups, maxGroups, codeU64)
	c.u64(&p.Token)
	c.u64(&p.At)
	c.members(&p.Joiners)
}

func (p *promise) code(c *codec) {
	c.u64(&p.Epoch)
	c.ballot(&p.Ballot)
	c.ballot(&p.Accepted)
	if p.Accepted != (Ballot{}) {
		c.value(&p.Value)
	}
	list(c, &p.Groups, maxGroups, codeGroupProgress)
	list(c, &p.Dead, MaxSlots, codeID)
	list(c, &p.Gone, MaxSlots, codeID)
	list(c, &p.Reports, MaxSlots, codeReport)
}

func (p *nack) code(c *codec) {
	c.u64(&p.Epoch)
	c.ballot(&p.Ballot)
	c.ballot(&p.Promised)
}

func (p *accept) code(c *codec) {
	c.u64(&p.Epoch)
	c.ballot(&p.Ballot)
	c.value(&p.Value)
}

func (p *accepted) code(c *codec) {
	c.u64(&p.Epoch)
	c.ballot(&p.Ballot)
	list(c, &p.Dead, MaxSlots, codeID)
}

func (p *keepAlive) code(c *codec) {
	c.u64(&p.Epoch)
	c.ballot(&p.Ballot)
}

func (p *commit) code(c *codec) { c.value(&p.Value) }

func (p *reportBatch) code(c *codec) {
	c.u64(&p.Epoch)
	list(c, &p.Reports, MaxSlots, codeReport)
}

func (p *livenessQuery) code(c *codec) {
	c.u64(&p.Epoch)
	c.id(&p.ID)
}

func (p *livenessReply) code(c *codec) {
	c.u64(&p.Epoch)
	c.id(&p.ID)
	c.bool(&p.Dead)
}

func (p *waitQuery) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.set(&p.Without)
}

func (p *waitReply) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	c.u64(&p.Group)
	c.u64(&p.Seq)
	c.u64(&p.Arrived)
	c.u64(&p.Owes)
	c.u64(&p.WaitGroup)
	c.u64(&p.WaitSeq)
	c.set(&p.Missing)
	c.bool(&p.Over)
	c.bool(&p.Held)
	c.bool(&p.Concurrent)
	c.time(&p.Waited)
	p.Caller.code(c)
}

func (p *Caller) code(c *codec) {
	c.u64(&p.Admitted)
	c.bool(&p.Threads)
	c.u64(&p.Frames)
	c.text(&p.Call)
	c.u64(&p.Digest)
	c.text(&p.WaitCall)
	c.u64(&p.WaitDigest)
	c.bool(&p.Ending)
	c.set(&p.AnyOf)
	c.u64(&p.Boundary)
	c.set(&p.Step)
	c.u64(&p.Place)
	c.bool(&p.Needs)
}

func (p *forwardedJoin) code(c *codec) {
	c.u64(&p.Epoch)
	codeMember(c, &p.Member)
}

func (p *holdRequest) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	c.set(&p.In)
}

func (p *boundaryCount) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	c.u64(&p.Count)
	c.bool(&p.Passed)
}

func (p *holdAt) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	c.u64(&p.At)
}

func (p *holdReady) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	c.u64(&p.At)
}

func (p *holdRefused) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
	list(c, &p.Gone, MaxSlots, (*codec).nonce)
}

func (p *holdRelease) code(c *codec) {
	c.u64(&p.Epoch)
	c.u64(&p.Token)
}

func (p *withdrawal) code(c *codec) {
	c.u32(&p.N)
	c.set(&p.Silent)
}

func (p *gaveUp) code(c *codec) {
	c.u64(&p.Epoch)
	c.text(&p.Why)
}

// A Join starts with the member, so that a later release can still read which process is asking.
func (p *Join) code(c *codec) {
	codeMember(c, &p.Member)
	c.u64(&p.Epoch)
}

func (p *Welcome) code(c *codec) {
	c.id(&p.Self)
	c.view(&p.View)
	list(c, &p.Groups, maxGroups, codeGroup)
	c.u64(&p.At)
	c.bytes(&p.Attach, maxAttach)
	c.set(&p.Gained)
	c.value(&p.Change)
}

func (p *Refused) code(c *codec) { c.text(&p.Reason) }
func (p *Stale) code(c *codec)   { c.view(&p.View) }

type coder[T any] interface {
	*T
	code(*codec)
}

// wireType describes how to encode and decode one type of message, event or effect.
type wireType struct {
	is     func(any) bool
	encode func(*codec, any)
	decode func(*codec) any
}

func wireTypeOf[T any, P coder[T]]() wireType {
	return wireType{
		is:     func(m any) bool { _, ok := m.(T); return ok },
		encode: func(c *codec, m any) { v := m.(T); P(&v).code(c) },
		decode: func(c *codec) any { var v T; P(&v).code(c); return v },
	}
}

// messageTypes lists the messages in the order of their type bytes, which start at 1. New types must be appended.
var messageTypes = []wireType{
	wireTypeOf[catchUpRequest](), wireTypeOf[evictionNotice](), wireTypeOf[prepare](), wireTypeOf[promise](), wireTypeOf[nack](),
	wireTypeOf[accept](), wireTypeOf[accepted](), wireTypeOf[keepAlive](), wireTypeOf[commit](), wireTypeOf[reportBatch](),
	wireTypeOf[livenessQuery](), wireTypeOf[livenessReply](), wireTypeOf[waitQuery](), wireTypeOf[waitReply](), wireTypeOf[forwardedJoin](),
	wireTypeOf[holdRequest](), wireTypeOf[boundaryCount](), wireTypeOf[holdAt](), wireTypeOf[holdReady](), wireTypeOf[holdRefused](),
	wireTypeOf[holdRelease](), wireTypeOf[Join](), wireTypeOf[Welcome](), wireTypeOf[Refused](), wireTypeOf[Stale](),
	wireTypeOf[gaveUp](), wireTypeOf[withdrawal](),
}

// AppendMsg appends the wire form of m to b.
func AppendMsg(b []byte, m Msg) []byte {
	c := codec{b: append(b, wireVersion)}
	c.put(messageTypes, m)
	return c.b
}

// put encodes the type byte and the fields of x, which must have one of these types.
func (c *codec) put(of []wireType, x any) {
	i := slices.IndexFunc(of, func(s wireType) bool { return s.is(x) })
	if i < 0 {
		panic(fmt.Sprintf("fault: no wire form of %T", x))
	}
	c.b = append(c.b, byte(i+1))
	of[i].encode(c, x)
}

// get decodes what put has encoded.
func (c *codec) get(of []wireType, what string) any {
	if len(c.b) == 0 {
		c.fail(errShort)
		return nil
	}
	t := c.b[0]
	if t == 0 || int(t) > len(of) {
		c.fail(fmt.Errorf("fault: %s of unknown type %d", what, t))
		return nil
	}
	c.b = c.b[1:]
	return of[t-1].decode(c)
}

// ParseMsg decodes the output of AppendMsg. The result shares no memory with b.
func ParseMsg(b []byte) (Msg, error) {
	if len(b) < 2 {
		return nil, errShort
	}
	if b[0] != wireVersion {
		return nil, fmt.Errorf("fault: message of version %d, this is version %d", b[0], wireVersion)
	}
	c := codec{b: b[1:], dec: true}
	m := c.get(messageTypes, "message")
	if c.err == nil && len(c.b) > 0 {
		c.fail(errTrailer)
	}
	if c.err != nil {
		return nil, c.err
	}
	return m.(Msg), nil
}

func appendValue(b []byte, v Value) []byte {
	c := codec{b: b}
	c.value(&v)
	return c.b
}

func parseValue(b []byte) (v Value, err error) {
	c := codec{b: b, dec: true}
	c.value(&v)
	if c.err == nil && len(c.b) > 0 {
		c.fail(errTrailer)
	}
	return v, c.err
}
