package collectives

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/blocks"
)

// Pages commits ranges of a process's arena, and returns their memory to the system.
type Pages interface {
	Commit(off, n int) error
	Decommit(off, n int)
}

// space adapts the Arena to the interface blocks.Space. Blocks and the areas of groups are allocated from the same address range, so one
// limit covers both.
type space struct{ *Arena }

// Take implements blocks.Space.
func (a space) Take(n int) (int, []byte, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	size := max(wholePages(n), pageBytes)
	off, at := room(a.spans, dirBytes, size)
	if n < 0 || size < n || size > len(a.mem)-off {
		return 0, nil, NoRoom("no room for %d bytes of rows: %d of %d are left", n, len(a.mem)-off, len(a.mem))
	}
	a.spans = slices.Insert(a.spans, at, span{off: off, end: off + size, entry: noEntry})
	return off, a.mem[off : off+size : off+size], nil
}

// noEntry is the directory entry of a span that holds a block. Only the areas of groups are listed in the arena's directory.
const noEntry = -1

// Give implements blocks.Space.
func (a space) Give(off int) {
	at := func(sp span) bool { return sp.off == off }
	a.mu.Lock()
	sp := a.spans[slices.IndexFunc(a.spans, at)]
	a.mu.Unlock()
	a.Decommit(sp.off, sp.end-sp.off) // this must happen before another allocation can get the range
	a.mu.Lock()
	defer a.mu.Unlock()
	a.spans = slices.DeleteFunc(a.spans, at)
}

// Commit implements blocks.Space.
func (a space) Commit(off, n int) error {
	if a.Pages == nil {
		return a.reserve(off + n)
	}
	return a.Pages.Commit(off, n)
}

// Decommit implements blocks.Space.
func (a space) Decommit(off, n int) {
	if a.Pages != nil {
		a.Pages.Decommit(off, n)
	}
}

// Capped implements blocks.Space.
func (a space) Capped() bool { return !a.Uncapped }

// Blocks gives the callbacks of an Exchange access to memory outside of the staging buffers. Only package ep uses it.
type Blocks struct {
	*blocks.Pool
	c    *stagingPath
	gpus *gpus
	op   *Op // the exchange whose Fill, fetch or Take callback is running
}

// Blocks returns the memory that the group's exchanges can use outside of the staging buffers.
func (c *Comm) Blocks() *Blocks { return &c.paths.staging.blocks }

// Lend tells the block pool that peers will read b in this exchange, so that b is not reused before they have finished. It may be called
// only from Fill.
func (x *Blocks) Lend(b *blocks.Block) { b.Loan = x.op.loan() }

// loan describes the current attempt to the owner of memory that peers read in it.
func (o *Op) loan() blocks.Loan {
	return blocks.Loan{Epoch: o.Ver.Epoch, Seq: o.Seq, Slot: o.stagingIndex, Provisional: o.Provisional}
}

// Attach lets remote members read b in this exchange. b must lie in a block that was passed to Lend. Attach may be called only from Fill,
// and at most once for each exchange.
func (x *Blocks) Attach(b []byte) { x.op.remote.attached = b }

// Send lists b, which lies in the attached block, as the next range that a remote rank will Read. Over TCP, the listed ranges are pushed
// without a request. If any rank is sent a range, every rank may Read only its own ranges, and only in the order in which they were listed.
// Send may be called only from Fill.
func (x *Blocks) Send(rank int, b []byte) {
	r := &x.op.remote
	r.listed = true
	r.streamTo(x.op, rank).list(b)
}

// OnAttached registers the callback fetch, which runs before Take if a remote member has called Attach. fetch receives the same parts as
// Take will, but before the exchange is decided, and starts the reads that it needs with Read. OnAttached may be called only from Fill.
func (x *Blocks) OnAttached(fetch func(parts [][]byte)) {
	if len(x.op.Ver.remotes) > 0 {
		x.op.remote.fetch = fetch
	}
}

// Attached reports whether the memory that a remote rank has attached includes the n bytes at offset. It may be called only from fetch and
// Take.
func (x *Blocks) Attached(rank int, offset, n uint64) bool {
	q := x.op.parts[rank]
	if q == nil {
		return false
	}
	_, ok := q.locate(offset, n)
	return ok
}

// Read copies a range of a rank's attachment into dst. The copy is complete by the time Take is called. The caller must have checked the
// range with Attached. Read may be called only from fetch, and dst must stay valid until the exchange has ended.
func (x *Blocks) Read(rank int, offset uint64, dst []byte) {
	if len(dst) > 0 {
		x.c.readAttached(x.op, rank, offset, dst)
	}
}

// Buffered returns the memory in which the bytes from offset to offset+n of a rank's listed ranges (Send) arrive, or nil if they have none.
// Passing that memory to Read saves a copy. Buffered may be called only from fetch and Take, and gives the same answer in both.
func (x *Blocks) Buffered(rank, offset, n int) []byte {
	q := x.op.parts[rank]
	s := q.stream
	if s == nil || !q.listed || s.data+offset+n > len(s.early) {
		return nil
	}
	return s.early[s.data+offset:][:n]
}

// Inline reports whether n bytes for a remote member are so few that they should be copied into its part, instead of being attached.
func (x *Blocks) Inline(n int) bool {
	me := x.c.cur.Load().peers[x.c.cfg.Rank]
	return n <= x.c.inlineLimit(me, me)
}

// Arena returns the shared memory of a rank in this exchange, or nil if it is on another host. It may be called only from
// Fill, fetch and Take, and the memory may be read only until Take returns.
func (x *Blocks) Arena(rank int) []byte {
	if p := x.op.Ver.peers[rank]; p != nil {
		return p.Arena
	}
	return nil
}

// Local reports whether a rank of the current version shares memory with this one.
func (x *Blocks) Local(rank int) bool {
	p := x.c.cur.Load().peers[rank]
	return p != nil && p.Arena != nil
}

// readers implements blocks.Readers: it tells the block pool when the group's members have finished reading a lent block.
type readers struct{ c *common }

// Now implements blocks.Readers.
func (r readers) Now() time.Duration { return r.c.mem.Now() }

// EndLoan implements blocks.Readers. A block is lent for one operation. The loan ends when every member has completed that operation, or
// when a cut has undone it. Evicted ranks are not waited for. Clearing the operation's stamp is enough to stop them, because they check it
// after reading and then discard what they read (common.stampsValid).
func (r readers) EndLoan(l *blocks.Loan) bool {
	c := r.c
	v, now := c.versionOf(l.Epoch), c.cur.Load()
	if v != nil && !r.finished(l, v, now) { // v is nil if trim has dropped the version, which it does only after every survivor has finished with it
		return false
	}
	if now != v || v.next.Load() != nil {
		pub := c.own.staging[l.Slot].pub
		if w := pub.Load(); w>>stampShift == stampOf(l.Epoch, l.Seq) {
			pub.CompareAndSwap(w, 0)
			pub.Load() // keeps the caller's plain stores from becoming visible before the swap; see invalidate
		}
	}
	return true
}

// finished reports whether a loan from version v is over. That is so if a cut has undone its operation, or if all members of v that are
// still in version now have completed it.
func (r readers) finished(l *blocks.Loan, v, now *Version) bool {
	if cut, ended := v.cut(); ended && l.Seq > cut {
		return true
	}
	if r.c.own.done.Load() < l.Seq {
		return false
	}
	for _, p := range v.locals {
		if a := p.area.Load(); !l.Provisional && now.peers[p.Rank] == p && (a == nil || a.done.Load() < l.Seq) {
			return false
		}
	}
	return true
}

// spill allocates a block for an exchange of n bytes, if they do not fit in its staging buffer.
func (sp *stagingPath) spill(o *Op, n int) (err error) {
	if n > sp.cfg.Shape.SlotBytes {
		o.pool = sp.blocks.Pool
		o.spilled, err = o.pool.Alloc(blocks.Parts, n)
	}
	return err
}

// ownParts returns the memory that holds this rank's parts of an exchange.
func (o *Op) ownParts(s *stagingBuffer) []byte {
	if o.spilled != nil {
		return o.spilled.Data
	}
	return s.data
}

// fillExchange has the caller write its part for each member, and records in the staging buffer where the parts are.
func (sp *stagingPath) fillExchange(o *Op, s *stagingBuffer) {
	sp.blocks.op = o
	origin := 0
	if o.spilled != nil {
		origin = o.spilled.Offset + 1
		sp.blocks.Lend(o.spilled)
	}
	s.origin.Store(uint64(origin))
	data := o.ownParts(s)
	for r, p := range o.Ver.peers {
		if p != nil {
			if r == sp.size/2 {
				faultpoint.Hit(faultpoint.PublishMid)
			}
			o.Fill(r, data[o.offs[r]:o.offs[r]+o.InParts[r]:o.offs[r]+o.InParts[r]])
		}
	}
	if o.remote.pulls {
		s.call[pullsAt] = 1
	}
}
