package collectives

import (
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// inbox holds received frames until the driver consumes them, and the data that this rank retains for others. The event loop fills it.
type inbox struct {
	*common
	described atomic.Uint64 // counts the received frames that carried extents

	mu       sync.Mutex // guards the fields below, and part.reading
	parts    map[inKey]*part
	holds    map[inKey]struct{} // announcements in the completion hop, and credits for streams
	streams  map[inKey]*inStream
	messages map[messageKey]message
	pool     partPool
}

// inKey identifies a part by its sender, epoch and operation.
type inKey struct {
	rank  int
	epoch uint64
	seq   uint64
	phase uint8
}

// part is a remote rank's call and data for this rank in one operation. It is retained until every member of its version has completed the
// operation, so that it can be forwarded to a survivor that lacks it.
type part struct {
	h      header
	set    uint64 // a digest of the members that the sender has in this version
	length int
	data   []byte // nil if inPlace is set, or if the length was wrong and the data was not read
	memory []byte // the pool's memory that holds data; it has the sender's whole input if the header says so

	extents  []byte    // the location of the data in the sender's memory, until the driver starts to read it
	attached extent    // the block that the sender has attached, if any
	sparse   bool      // the attached block has gaps
	runs     []byte    // the committed ranges of a sparse block (attachment.go)
	stream   *inStream // the stream that follows the part's frame, if any; valid until the operation ends
	listed   bool      // the stream has the ranges of the attached block that this rank will read, and not the whole block
	reading  bool      // the data, or a read of the attached block, has not arrived completely
	inPlace  bool      // the bytes were read into the output
}

func (p *part) complete() bool { return p != nil && !p.reading }

// has reports whether the part's data has arrived and is n bytes long.
func (p *part) has(n int) bool { return p.length == n && (p.inPlace || len(p.data) == n) }

// maxPart bounds what one rank may contribute to one operation.
const maxPart = 1 << 40

// stale reports whether an operation is no longer needed, because it lies above its version's cut, or the version has been dropped.
func (in *inbox) stale(epoch, seq uint64) bool {
	for v := in.first.Load(); v != nil; v = v.next.Load() {
		if v.Epoch == epoch {
			n := v.next.Load()
			return n != nil && seq > n.From
		}
	}
	return epoch < in.first.Load().Epoch
}

// deposit stores the part in a data frame. from is the sender, or nil if the part was forwarded or the rank is not in the current version.
func (in *inbox) deposit(rank int, from *peer, f *device.Frame) {
	done := in.own.done.Load()
	in.mu.Lock()
	defer in.mu.Unlock()
	k := inKey{rank, f.Version, f.Seq, f.Phase}
	if len(f.Payload) < callBytes || !in.lacks(k, done) {
		return
	}
	p := in.pool.part()
	shape, ok := p.parse(f, in)
	if !ok || shape.length > 0 && !in.beginStream(k, p, shape, from, f) {
		in.pool.put(p)
		return
	}
	in.parts[k] = p
	if p.reading {
		in.described.Add(1)
	}
}

// lacks reports whether a part is needed, and new. It may come twice, from two survivors or through a gateway too. No
// correct peer is more than Depth operations ahead.
func (in *inbox) lacks(k inKey, done uint64) bool {
	return !in.stale(k.epoch, k.seq) && k.seq <= done+uint64(in.cfg.Shape.Depth) && in.parts[k] == nil
}

// depositSmall stores a part from a summary. b has the call, and then the data.
func (in *inbox) depositSmall(k inKey, members uint64, b []byte) {
	done := in.own.done.Load()
	in.mu.Lock()
	defer in.mu.Unlock()
	if !in.lacks(k, done) {
		return
	}
	p := in.pool.part()
	p.h.get(b)
	p.set, p.memory = members, in.pool.get(len(b)-callBytes)
	p.data, p.length = p.memory, copy(p.memory, b[callBytes:])
	in.parts[k] = p
}

// hasAll reports whether all members of some hosts have sent their frame of a stage.
func (in *inbox) hasAll(hosts []*remoteHost, k opKey, st stage) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, h := range hosts {
		for _, p := range h.members {
			_, ok := in.holds[k.from(p.Rank)]
			if st == stageParts {
				_, ok = in.parts[k.from(p.Rank)]
			}
			if !ok {
				return false
			}
		}
	}
	return true
}

// parse fills an empty part from a frame that starts with a call header. ok reports whether the rest of the frame is well formed.
func (p *part) parse(f *device.Frame, in *inbox) (shape streamShape, ok bool) {
	p.set, p.listed = f.SetDigest, f.Flags&flagListed != 0
	p.h.get(f.Payload)
	b := f.Payload[callBytes:]
	if f.Flags&flagStream != 0 {
		shape, b, ok = parseStreamShape(b)
		if !ok {
			return shape, false
		}
	}
	if f.Flags&flagAttached != 0 {
		b, ok = p.parseAttached(f.Flags, b)
		if !ok {
			return shape, false
		}
	}
	switch {
	case shape.data > 0:
		p.length, p.reading = shape.data, true
		return shape, len(b) == 0
	case f.Flags&flagExtents != 0:
		p.extents, p.length, p.reading = append(p.extents, b...), extents{list: b}.length(), true
		return shape, p.length > 0
	}
	p.memory = in.pool.get(len(b))
	copy(p.memory, b)
	p.data, ok = p.h.partIn(p.memory, in.cfg.Rank, in.size)
	p.length = len(p.data)
	return shape, ok
}

// announced returns a rank's part for an operation, even if its data has not been read yet.
func (in *inbox) announced(rank int, o *Op) (p *part, complete bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	p = in.parts[inKey{rank, o.Ver.Epoch, o.Seq, o.Phase}]
	return p, p.complete()
}

func (in *inbox) lookup(rank int, v, seq uint64, phase uint8) *part {
	in.mu.Lock()
	defer in.mu.Unlock()
	if p := in.parts[inKey{rank, v, seq, phase}]; p.complete() {
		return p
	}
	return nil
}

func (in *inbox) holdFrom(rank int, v, seq uint64, phase uint8) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	_, ok := in.holds[inKey{rank, v, seq, phase}]
	return ok
}

// prune drops the entries of stale operations.
func (in *inbox) prune() {
	in.mu.Lock()
	defer in.mu.Unlock()
	for k := range in.parts {
		if in.stale(k.epoch, k.seq) {
			delete(in.parts, k)
		}
	}
	maps.DeleteFunc(in.messages, func(k messageKey, _ message) bool { return in.stale(k.epoch, k.seq) })
	maps.DeleteFunc(in.streams, func(k inKey, s *inStream) bool { return in.stale(k.epoch, k.seq) && s.drop() })
	for k := range in.holds {
		if in.stale(k.epoch, k.seq) {
			delete(in.holds, k)
		}
	}
}

// collect drops the data of the operations that every member of v has completed.
func (in *inbox) collect(v *Version) {
	low := in.own.done.Load()
	for _, p := range v.remotes {
		low = min(low, p.done.Load())
	}
	for _, p := range v.locals {
		if a := p.area.Load(); a != nil {
			low = min(low, a.done.Load())
		}
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	for k, p := range in.parts {
		if k.seq <= low && k.epoch <= v.Epoch {
			delete(in.parts, k)
			in.pool.put(p)
		}
	}
	maps.DeleteFunc(in.messages, func(k messageKey, _ message) bool { return k.seq <= low && k.epoch <= v.Epoch })
	for k := range in.holds {
		if k.seq <= low && k.epoch <= v.Epoch {
			delete(in.holds, k)
		}
	}
}

// fromInbox returns a copy of a retained part, since the part's memory may be recycled at any time.
func (in *inbox) fromInbox(r int, f *device.Frame) (h header, data []byte) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if p := in.parts[inKey{r, f.Version, f.Seq, f.Phase}]; p.complete() && p.memory != nil && len(p.memory) <= wire.MaxPayload {
		return p.h, append([]byte{}, p.memory...)
	}
	return h, nil
}

// storeMessage keeps a message until its step consumes it. from is nil if the rank is not in the current version.
func (in *inbox) storeMessage(rank int, from *peer, f *device.Frame) {
	m := message{total: f.Total - f.Offset, flags: f.Flags, landed: f.Landing != nil && f.Payload == nil}
	if from != nil {
		from.landing.Take(f)
		f.Landing = &from.landing // lets the link deliver this peer's later frames straight into posted receives
	}
	if done := in.own.done.Load(); f.Seq <= done || f.Seq > done+uint64(in.cfg.Shape.Depth) {
		return
	}
	k := messageKey{uint64(rank), uint64(f.Tag), uint64(f.Phase), f.Version, f.Seq, f.SetDigest, f.CallDigest, f.Offset}
	if f.Flags&flagReleased != 0 {
		k.phase |= released
	}
	if !m.landed {
		m.Buffer = f.Keep()
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	if !in.stale(k.epoch, k.seq) {
		in.messages[k] = m
	}
	if m.flags&flagExtents != 0 {
		in.described.Add(1)
	}
}

func (in *inbox) message(k messageKey) (message, bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	m, ok := in.messages[k]
	return m, ok
}

// forget removes a message from the inbox. The caller owns its buffer from then on.
func (in *inbox) forget(k messageKey) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.messages, k)
}

// retain keeps an operation's result until all members have completed the operation, so that it can be forwarded to one that lacks it.
func (in *inbox) retain(o *Op) {
	in.mu.Lock()
	defer in.mu.Unlock()
	p := in.pool.part()
	p.h, p.length, p.memory = o.h, o.Call.out, in.pool.get(o.Call.out)
	p.data = p.memory
	o.out.read(p.data, 0)
	in.parts[inKey{0, o.Ver.Epoch, o.Seq, resultPhase}] = p
}

// hold records a rank's announcement in the completion hop: it holds all the data that it needs for the operation. So do
// the ranks in the payload. With creditPhase in phase, it records a credit instead.
func (in *inbox) hold(rank int, f *device.Frame, phase uint8) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.stale(f.Version, f.Seq) {
		return
	}
	in.holds[inKey{rank, f.Version, f.Seq, phase}] = struct{}{}
	for r := range min(in.size, 8*len(f.Payload)) {
		if f.Kind == wire.KindHold && rankSet(f.Payload).has(r) {
			in.holds[inKey{r, f.Version, f.Seq, phase}] = struct{}{}
		}
	}
}

// setReading records whether bytes of a part are still being read.
func (in *inbox) setReading(p *part, reading bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	p.reading = reading
}

// longestDeadline returns the largest deadline in the parts that have come for an operation.
func (in *inbox) longestDeadline(o *Op) (longest time.Duration) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, p := range o.Ver.remotes {
		if q := in.parts[inKey{p.Rank, o.Ver.Epoch, o.Seq, o.Phase}]; q != nil {
			longest = max(longest, time.Duration(q.h.deadline))
		}
	}
	return longest
}

// tidy frees memory that was not used since the last call, and reports whether some is left.
func (in *inbox) tidy() bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.pool.tidy()
}
