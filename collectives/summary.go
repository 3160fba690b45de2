package collectives

import (
	"bytes"
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/wire"
)

// In an Exchange, most ranks get no rows from a given sender, and their parts are small and equal. The sender
// replaces those frames with one summary for each host. Its payload is:
//
//	the set of ranks that it stands for (setBytes), the call (callBytes), the part (at most summaryPartBytes)
//
// A rank outside of that set gets its own frame. A staging buffer has a board with one entry for each rank. A
// gateway copies a summary into the sender's entry, and a sender keeps its summary in its own.
//
//	0   the operation's mark, or 0 while the entry is written
//	8   epoch;  16 sequence number;  24 the sender's progress;  32 the digest of the members
//	40  the sender's incarnation (4);  44 the payload's length (4);  48 the payload
const (
	summaryPartBytes = 64 + PullBytes // the header of package ep, and its reference to GPU memory
	summaryHeader    = 48
	maxEntryBytes    = summaryHeader + slots.Max/8 + callBytes + summaryPartBytes
)

// setBytes returns the size of an encoded set of ranks.
func (s Shape) setBytes() int { return min((s.Size+63)/64*8, slots.Max/8) }

func (s Shape) entryBytes() int { return summaryHeader + s.setBytes() + callBytes + summaryPartBytes }

// boardBytes is 0 in a group that runs no exchanges, or is too small for gateways.
func (s Shape) boardBytes() int {
	if s.Lanes < 2 || !ops.ByHost(s.Size, 2) {
		return 0
	}
	return s.Size * s.entryBytes()
}

// rankSet is an encoded set of ranks.
type rankSet []byte

func (s rankSet) add(rank int)      { s[rank/8] |= 1 << (rank % 8) }
func (s rankSet) remove(rank int)   { s[rank/8] &^= 1 << (rank % 8) }
func (s rankSet) has(rank int) bool { return s[rank/8]&(1<<(rank%8)) != 0 }

// summary is a decoded entry of a board, or the frame that carries it.
type summary struct {
	opKey
	completed, members uint64
	inc                uint32
	payload            []byte
}

// board reads and writes summaries. Only the event loop writes the entries of other ranks, and only the driver
// writes this rank's.
type board struct{ *common }

func (b board) entry(s *stagingBuffer, rank int) (Word, []byte) {
	n := b.cfg.Shape.entryBytes()
	at := s.boardAt + rank*n
	return b.mem.Word64(s.arena, at), s.arena[at : at+n : at+n]
}

// fits reports whether a summary's payload can have this length.
func (b board) fits(n int) bool {
	part := n - b.cfg.Shape.setBytes() - callBytes
	return b.cfg.Shape.boardBytes() > 0 && 0 <= part && part <= summaryPartBytes
}

func (b board) post(rank int, x summary) {
	mark, e := b.entry(&b.own.staging[b.stagingIndex(x.seq, x.phase)], rank)
	invalidate(mark)
	for i, field := range [...]uint64{x.epoch, x.seq, x.completed, x.members} {
		le.PutUint64(e[8+8*i:], field)
	}
	le.PutUint32(e[40:], x.inc)
	le.PutUint32(e[44:], uint32(len(x.payload)))
	copy(e[summaryHeader:], x.payload)
	mark.Store(x.mark())
}

// read copies a rank's summary of an operation from the board of a member of this host.
func (b board) read(owner *peer, rank int, k opKey, buf *[maxEntryBytes]byte) (x summary, ok bool) {
	s := b.staging(owner, k)
	if s == nil || b.cfg.Shape.boardBytes() == 0 {
		return x, false
	}
	mark, shared := b.entry(s, rank)
	if mark.Load() != k.mark() {
		return x, false
	}
	e := buf[:copy(buf[:], shared)]
	n := int(le.Uint32(e[44:]))
	sameOp := le.Uint64(e[8:]) == k.epoch && le.Uint64(e[16:]) == k.seq // a mark has only their low bits
	if host.Recheck(mark) != k.mark() || !sameOp || !b.fits(n) {
		return x, false
	}
	return summary{k, le.Uint64(e[24:]), le.Uint64(e[32:]), le.Uint32(e[40:]), e[summaryHeader:][:n]}, true
}

// receive publishes a summary that has come to this rank as a gateway.
func (b board) receive(rank int, f *device.Frame) {
	if b.fits(len(f.Payload)) {
		x := summary{keyOf(f), f.Completed, f.SetDigest, f.Inc, f.Payload}
		b.post(rank, x)
		b.take(rank, x)
	}
}

// fetch looks for a remote member's part on its gateway's board, and reports whether it is in the inbox now.
func (b board) fetch(v *Version, p *peer, k opKey) bool {
	via := v.hosts.gatewayFor(p.Rank)
	if via == nil || via.Rank == b.cfg.Rank {
		return false
	}
	var buf [maxEntryBytes]byte
	x, ok := b.read(via, p.Rank, k, &buf)
	if !ok || x.inc != p.Inc {
		return false
	}
	p.completed(x.completed)
	return b.take(p.Rank, x)
}

// take puts this rank's part of a summary into the inbox, if the summary stands for this rank.
func (b board) take(rank int, x summary) bool {
	if !rankSet(x.payload).has(b.cfg.Rank) {
		return false
	}
	b.inbox.depositSmall(x.from(rank), x.members, x.payload[b.cfg.Shape.setBytes():])
	return true
}

// sendSummaries sends the summaries of an exchange, and reports whether the links have taken all. They precede the
// parts, so a gateway that has a rank's part also has its summary, if there is one.
func (sp *stagingPath) sendSummaries(o *Op, s *stagingBuffer) bool {
	if o.Kind != Exchange || o.Ver.hosts == nil || sp.cfg.Shape.boardBytes() == 0 {
		return true
	}
	if o.summary == nil {
		sp.summarize(o, s)
	}
	for hosts := o.Ver.hosts.others; o.summariesSent < len(hosts); o.summariesSent++ {
		h := hosts[o.summariesSent]
		if h.countIn(o.summary) == 0 {
			continue
		}
		f := sp.outbox.frameOf(o, wire.KindSummary)
		f.Payload, f.Total = o.summary, uint64(len(o.summary))
		if errors.Is(sp.outbox.send(h.entrance, f), device.ErrFull) {
			sp.waker.retryWithin(fullWait)
			return false
		}
	}
	return true
}

func (h *remoteHost) countIn(set rankSet) (n int) {
	for _, p := range h.members {
		if set.has(p.Rank) {
			n++
		}
	}
	return n
}

// summarize sets o.summary. It stands for the ranks whose parts equal the first of the smallest parts.
func (sp *stagingPath) summarize(o *Op, s *stagingBuffer) {
	v, setBytes := o.Ver, sp.cfg.Shape.setBytes()
	partOf := func(p *peer) []byte { return o.ownParts(s)[o.offs[p.Rank]:][:o.InParts[p.Rank]] }
	smallest := v.remotes[0]
	for _, p := range v.remotes {
		if o.InParts[p.Rank] < o.InParts[smallest.Rank] {
			smallest = p
		}
	}
	shared := partOf(smallest)
	shared = shared[:min(len(shared), summaryPartBytes)]
	b := sp.outbox.frame(setBytes + callBytes + len(shared))
	set := rankSet(b[:setBytes])
	clear(set)
	o.h.put(b[setBytes:])
	copy(b[setBytes+callBytes:], shared)
	for _, h := range v.hosts.others {
		for _, p := range h.members {
			if !o.remote.attachesFor(o, p.Rank) && bytes.Equal(partOf(p), shared) {
				set.add(p.Rank)
			}
		}
		if h.countIn(set) < 2 || !sp.gateway.open(v, h) {
			for _, p := range h.members {
				set.remove(p.Rank)
			}
		}
	}
	sp.board.post(sp.cfg.Rank, summary{opKey: o.key(), members: v.digest, payload: b})
	_, e := sp.board.entry(s, sp.cfg.Rank)
	o.summary = e[summaryHeader:][:len(b)]
}
