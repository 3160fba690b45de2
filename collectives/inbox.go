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
	described atomic.Uint64 // counts the frames that have brought extents

	mu       sync.Mutex // guards what follows, and part.reading
	parts    map[inKey]*part
	holds    map[inKey]struct{}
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
	set    uint64 // digest of the set that its sender has for the version
	length int
	data   []byte // nil: inPlace, or it was not read because its length is wrong

	extents  []byte // where its bytes are, until the driver starts to read them
	attached extent // a block of the sender that it refers to
	sparse   bool   // that block has gaps,
	runs     []byte // and these are its runs (attachment.go)
	reading  bool   // the bytes, or those needed of the block, have not arrived yet
	inPlace  bool   // the bytes were read into the output
}

func (p *part) complete() bool { return p != nil && !p.reading }

// has reports whether the part has brought n bytes.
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

func (in *inbox) deposit(rank int, f *device.Frame) {
	done := in.own.done.Load()
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.stale(f.Version, f.Seq) || len(f.Payload) < callBytes {
		return
	}
	if f.Seq > done+uint64(in.cfg.Shape.Depth) {
		return // a correct peer cannot be this far ahead
	}
	k := inKey{rank, f.Version, f.Seq, f.Phase}
	if in.parts[k] != nil {
		return // forwarded twice
	}
	p := in.pool.part()
	if !p.parse(f, &in.pool) {
		in.pool.put(p)
		return
	}
	in.parts[k] = p
	if p.reading {
		in.described.Add(1)
	}
}

// parse fills an empty part from a frame that has a call, and reports whether the rest is well formed.
func (p *part) parse(f *device.Frame, memory *partPool) bool {
	p.set = f.SetDigest
	p.h.get(f.Payload)
	b := f.Payload[callBytes:]
	if f.Flags&flagAttached != 0 {
		var ok bool
		b, ok = p.parseAttached(f.Flags, b)
		if !ok {
			return false
		}
	}
	if f.Flags&flagExtents != 0 {
		p.extents, p.length, p.reading = append(p.extents, b...), extents{list: b}.length(), true
		return p.length > 0
	}
	p.data = memory.get(len(b))
	p.length = copy(p.data, b)
	return true
}

// announced returns the part of a rank for an operation, complete or not.
func (in *inbox) announced(rank int, o *Op) *part {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.parts[inKey{rank, o.Ver.Epoch, o.Seq, o.Phase}]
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
	for k := range in.holds {
		if in.stale(k.epoch, k.seq) {
			delete(in.holds, k)
		}
	}
}

// collect drops what every member of v has completed.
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
	if p := in.parts[inKey{r, f.Version, f.Seq, f.Phase}]; p.complete() && len(p.data) == p.length && p.length <= wire.MaxPayload {
		return p.h, append([]byte{}, p.data...)
	}
	return h, nil
}

// storeMessage keeps a message until its step consumes it. from is nil if the rank is not in the current version.
func (in *inbox) storeMessage(rank int, from *peer, f *device.Frame) {
	m := message{total: f.Total - f.Offset, flags: f.Flags, landed: f.Landing != nil && f.Payload == nil}
	if from != nil {
		from.landing.Take(f)
		f.Landing = &from.landing // for the frames that follow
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

// forget removes a message, whose buffer is the caller's from then on.
func (in *inbox) forget(k messageKey) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.messages, k)
}

// retain keeps the result until all have completed the operation.
func (in *inbox) retain(o *Op) {
	in.mu.Lock()
	defer in.mu.Unlock()
	p := in.pool.part()
	p.h, p.length, p.data = o.h, o.Call.out, in.pool.get(o.Call.out)
	o.out.read(p.data, 0)
	in.parts[inKey{0, o.Ver.Epoch, o.Seq, resultPhase}] = p
}

// hold records that a rank holds all that it needs of an operation.
func (in *inbox) hold(rank int, f *device.Frame) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if !in.stale(f.Version, f.Seq) {
		in.holds[inKey{rank, f.Version, f.Seq, f.Phase}] = struct{}{}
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
