package ep

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"strings"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep/internal/relay"
)

// A part is the data that one rank sends to another in one half. It is a header, followed by the payload unless it is poisoned. Numbers
// are little endian, and parts are padded to a multiple of 16 bytes.
//
//	 0             4      5       6        7       8          12         16       20
//	+-------------+------+-------+--------+-------+----------+----------+--------+-----------+
//	| 'S' 'E' 'P' | half | flags | reason | dtype | tokens   | hidden   | topk   | experts   |
//	| version     |      |       |        |       |          |          |        |           |
//	+-------------+------+-------+--------+-------+----------+----------+--------+-----------+
//	24                    32                        40                            48
//	+---------------------+-------------------------+-----------------------------+
//	| config digest       | placement digest        | version of the group        |
//	+---------------------+-------------------------+-----------------------------+
//	48           52         56           60           64
//	+------------+----------+------------+------------+
//	| entries    | rows     | detail     | crc32c of  |
//	| or A       | or blame | B          | bytes 0-59 |
//	+------------+----------+------------+------------+
//
// The flags are:
//
//   - 1: the part is poisoned. A and B are details of the reason, and blame is the first rank that failed the step, as far as the sender
//     knows. Only a text may follow, padded with zeros.
//   - 2: the rows are in a block of the sender's memory.
//   - 4: the sender can read rows from such blocks.
//   - 8: the sender dispatches with a Routing.
//   - 64: in a combine, the sender has set CombineOptions.Mark. In a dispatch, it sends its tokens to a relay on the receiver's host.
//   - 128: the sender is able to relay.
//
// In a dispatch that is not poisoned, detail is the origin of that Routing, or else the number of steps that the sender has started.
//
// Dispatch: entries of 8 bytes, ascending by (token, k):
//
//	+------------+--------+---------+
//	| token u32  | k u16  | expert  |
//	+------------+--------+---------+
//
// then, tensor by tensor (format), one row for each distinct token among them, in order: a token that goes to a rank for
// several of its experts is sent there once. With flag 2 the rows are replaced by the offset (u64) of all of the sender's
// tokens in its arena. For a rank of another host the offset is 0, here and in combine: the block is attached to the part.
//
// Combine: one row for each row that was received from that rank, in the entries' order. With flag 2: the offset (u64) of the
// sender's results in its arena, then as many spans as the header has entries, one for each expert, or one in all for PerRank:
//
//	+------------+---------------+-----------+
//	| expert u32 | first row u32 | rows u32  |
//	+------------+---------------+-----------+
//
// With flag 16 the rows are in the sender's GPU memory. A reference to them (collectives.PullBytes) takes their place in both
// halves. In a dispatch of the layout PerRank, the weights of each distinct token follow it. With flag 2 as well, the reference and the
// weights are for all of the sender's tokens. Flag 32 asks the receiver not to use that form in its later dispatches to the sender.
//
// Relays add a trailer to the end of a part, after the padding:
//
//   - A dispatch with flag 64 also has flag 2, and only the relay's part refers to rows. The trailer is a crossing: the number of rows that
//     would have crossed without the relay (u32, padded to 16 bytes), and the set of tokens for the receiver's host (relay.Set).
//   - A dispatch with flag 128 to a rank of the sender's host ends with the location of the rows that the sender relays.
//   - A combine to a relay of the sender's host has, for each source that the relay sums for, the location of the sender's results and the
//     set of relayed rows that they belong to.
//
// A location is an offset in the arena (u64) or a reference to GPU memory, in collectives.PullBytes. Three u32 follow, padded to 16 bytes:
// a Reason and its two details if the rows are missing, and otherwise zeros.
//
// Open: the values of Config.fields, 8 bytes each.
const (
	headerBytes = 64
	entryBytes  = 8
	offsetBytes = 8
	spanBytes   = 12
	partAlign   = 16
	wireVersion = 3
	flagPoison  = 1
	flagShared  = 2
	flagReads   = 4
	flagReuses  = 8
	flagOnGPU   = 16
	flagPacks   = 32
	flagMarked  = 64
	flagRelayed = 64
	flagRelays  = 128

	locationBytes = collectives.PullBytes + partAlign
)

type half uint8

const (
	halfOpen half = 1 + iota
	halfDispatch
	halfCombine
)

type header struct {
	half      half
	flags     uint8
	reason    Reason
	dtype     DType
	tokens    uint32
	hidden    uint32
	topK      uint32
	experts   uint32
	config    uint64
	placement uint64
	version   uint64
	entries   uint32 // in a poisoned part, the first detail of the reason (ErrPoisoned.A)
	rows      uint32 // in a poisoned part, the rank that failed the step
	detail    uint32 // in a poisoned part, the second detail of the reason (ErrPoisoned.B)

	relayed int // the number of tokens in the part's crossing, once its trailer has been read
}

func (h *header) poisoned() bool { return h.flags&flagPoison != 0 }
func (h *header) shared() bool   { return h.flags&flagShared != 0 }
func (h *header) onGPU() bool    { return h.flags&flagOnGPU != 0 }
func (h *header) reuses() bool   { return h.flags&flagReuses != 0 }

// held returns the number of tokens whose rows a dispatch part contains or refers to.
func (h *header) held() int {
	if h.flags&flagRelayed != 0 {
		return h.relayed
	}
	if h.shared() {
		return int(h.tokens)
	}
	return int(h.rows)
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (h *header) put(b []byte) {
	_ = b[headerBytes-1]
	le := binary.LittleEndian
	b[0], b[1], b[2], b[3] = 'S', 'E', 'P', wireVersion
	b[4], b[5], b[6], b[7] = byte(h.half), h.flags, byte(h.reason), byte(h.dtype)
	le.PutUint32(b[8:], h.tokens)
	le.PutUint32(b[12:], h.hidden)
	le.PutUint32(b[16:], h.topK)
	le.PutUint32(b[20:], h.experts)
	le.PutUint64(b[24:], h.config)
	le.PutUint64(b[32:], h.placement)
	le.PutUint64(b[40:], h.version)
	le.PutUint32(b[48:], h.entries)
	le.PutUint32(b[52:], h.rows)
	le.PutUint32(b[56:], h.detail)
	le.PutUint32(b[60:], crc32.Checksum(b[:60], castagnoli))
}

// parse reads the header at the start of a part. The part may be in another process's memory and change at any time, so the header
// is copied to raw first.
func (h *header) parse(part []byte, raw *[headerBytes]byte) error {
	if len(part) < headerBytes {
		return fmt.Errorf("%d bytes, a header has %d", len(part), headerBytes)
	}
	b := raw[:]
	copy(b, part)
	if b[0] != 'S' || b[1] != 'E' || b[2] != 'P' {
		return fmt.Errorf("starts with % x", b[:4])
	}
	if b[3] != wireVersion {
		return fmt.Errorf("wire version %d, this is %d: run the same serry on all ranks", b[3], wireVersion)
	}
	le := binary.LittleEndian
	if got, want := crc32.Checksum(b[:60], castagnoli), le.Uint32(b[60:]); got != want {
		return fmt.Errorf("header checksum %08x, want %08x", got, want)
	}
	*h = header{
		half: half(b[4]), flags: b[5], reason: Reason(b[6]), dtype: DType(b[7]),
		tokens: le.Uint32(b[8:]), hidden: le.Uint32(b[12:]), topK: le.Uint32(b[16:]), experts: le.Uint32(b[20:]),
		config: le.Uint64(b[24:]), placement: le.Uint64(b[32:]), version: le.Uint64(b[40:]),
		entries: le.Uint32(b[48:]), rows: le.Uint32(b[52:]), detail: le.Uint32(b[56:]),
	}
	if h.poisoned() && (h.reason == ReasonNone || h.reason >= reasons) {
		return fmt.Errorf("poison of %v", h.reason)
	}
	return nil
}

// poisonOf returns the error that a poisoned part reports, with rank as the rank that failed.
func (h *header) poisonOf(rank int, part []byte) *ErrPoisoned {
	text := string(part[headerBytes:min(len(part), headerBytes+maxExplanation)])
	text = strings.ToValidUTF8(strings.TrimRight(text, "\x00"), "")
	return &ErrPoisoned{Rank: rank, Reason: h.reason, A: h.entries, B: h.detail, text: text}
}

// entry is one element of the index of a dispatch part.
type entry struct {
	token uint32
	k     uint16
	exp   uint16
}

func (e entry) put(b []byte) {
	_ = b[entryBytes-1]
	binary.LittleEndian.PutUint32(b, e.token)
	binary.LittleEndian.PutUint16(b[4:], e.k)
	binary.LittleEndian.PutUint16(b[6:], e.exp)
}

func getEntry(b []byte) entry {
	v := binary.LittleEndian.Uint64(b)
	return entry{token: uint32(v), k: uint16(v >> 32), exp: uint16(v >> 48)}
}

// span is a range of result rows that belong to one expert and one source rank.
type span struct{ expert, first, count uint32 }

// of returns the span's rows in mem, whose rows have size bytes.
func (s span) of(mem []byte, size int) []byte { return mem[int(s.first)*size:][:int(s.count)*size] }

func (s span) put(b []byte) {
	binary.LittleEndian.PutUint32(b, s.expert)
	binary.LittleEndian.PutUint32(b[4:], s.first)
	binary.LittleEndian.PutUint32(b[8:], s.count)
}

func getSpan(b []byte) span {
	le := binary.LittleEndian
	return span{expert: le.Uint32(b), first: le.Uint32(b[4:]), count: le.Uint32(b[8:])}
}

// putOffset writes the offset of a block in the sender's arena, and returns the number of bytes written.
func putOffset(b []byte, offset int) int {
	binary.LittleEndian.PutUint64(b, uint64(offset))
	return offsetBytes
}

func getOffset(b []byte) uint64 { return binary.LittleEndian.Uint64(b) }

// putFailure writes into a location why its rows are missing.
func putFailure(location []byte, reason Reason, a, b uint32) {
	span{uint32(reason), a, b}.put(location[collectives.PullBytes:])
}

func getFailure(location []byte) (reason Reason, a, b uint32) {
	s := getSpan(location[collectives.PullBytes:])
	if s.expert >= uint32(reasons) {
		return ReasonCorrupt, 0, 0
	}
	return Reason(s.expert), s.first, s.count
}

// crossingBytes is the size of a crossing, for a batch of so many tokens.
func crossingBytes(tokens int) int { return partAlign + relay.SetBytes(tokens) }

// resultsBytes is the size of a combine's trailer for one source, which has relayed so many rows.
func resultsBytes(rows int) int { return locationBytes + relay.SetBytes(rows) }

func roundUp(n, to int) int { return (n + to - 1) / to * to }

// dispatchPart is the size of a dispatch part.
func dispatchPart(entries, rows, rowBytes int) int {
	return roundUp(headerBytes+entries*entryBytes+rows*rowBytes, partAlign)
}

// combinePart is the size of a combine part.
func combinePart(rows, rowBytes int) int { return roundUp(headerBytes+rows*rowBytes, partAlign) }

// sharedDispatchPart and sharedCombinePart are the sizes of parts whose rows are read in place.
func sharedDispatchPart(entries int) int { return dispatchPart(entries, 1, offsetBytes) }
func sharedCombinePart(spans int) int {
	return roundUp(headerBytes+offsetBytes+spans*spanBytes, partAlign)
}

// gpuDispatchPart and gpuCombinePart are the sizes of parts whose rows are in GPU memory.
func gpuDispatchPart(entries, rows, weightBytes int) int {
	return dispatchPart(entries, rows, weightBytes) + collectives.PullBytes
}

const gpuCombinePart = headerBytes + collectives.PullBytes

// openBytes is the size of all parts that Open sends.
func openBytes(ranks int) int { return ranks * roundUp(headerBytes+8*nFields, partAlign) }

// fits reports whether the size of a dispatch part matches its header. rowBytes is the number of bytes that each token has in the part.
func (h *header) fits(part []byte, rowBytes int) error {
	want := dispatchPart(int(h.entries), int(h.rows), rowBytes)
	if h.onGPU() {
		want = gpuDispatchPart(int(h.entries), h.held(), rowBytes)
	} else if h.shared() {
		want = sharedDispatchPart(int(h.entries))
	}
	if len(part) != want {
		return fmt.Errorf("%d bytes, want %d for %d entries and %d rows", len(part), want, h.entries, h.rows)
	}
	if h.tokens > maxEntries || uint64(h.entries) > uint64(h.tokens)*uint64(h.topK) {
		return fmt.Errorf("%d entries of %d tokens", h.entries, h.tokens)
	}
	return nil
}

// parseEntries reads the index of a part, after fits has accepted it. dst has h.entries elements. It checks the order, the ranges and the
// number of rows. local[e] >= 0 means that this rank holds expert e.
func (h *header) parseEntries(part []byte, local []int32, dst []entry) error {
	b := part[headerBytes:]
	rows, lastToken, lastK := uint32(0), uint32(0), -1
	for i := range dst {
		e := getEntry(b[i*entryBytes:])
		dst[i] = e
		if e.token >= h.tokens || uint32(e.k) >= h.topK {
			return fmt.Errorf("entry %d is of token %d, choice %d: there are %d, %d", i, e.token, e.k, h.tokens, h.topK)
		}
		switch {
		case i == 0 || e.token > lastToken:
			rows++
		case e.token < lastToken || int(e.k) <= lastK:
			return fmt.Errorf("entry %d is out of order", i)
		}
		lastToken, lastK = e.token, int(e.k)
		if int(e.exp) >= len(local) || local[e.exp] < 0 {
			return fmt.Errorf("entry %d is for expert %d, which is not here", i, e.exp)
		}
	}
	if rows != h.rows {
		return fmt.Errorf("%d rows for %d distinct tokens", h.rows, rows)
	}
	return nil
}

// parseCombine checks the size of a combine part. rows is the number of rows that this rank dispatched to the part's sender.
func (h *header) parseCombine(part []byte, rowBytes, rows int) error {
	if int(h.rows) != rows {
		return fmt.Errorf("%d rows came back, %d went there", h.rows, rows)
	}
	want := combinePart(rows, rowBytes)
	if h.onGPU() {
		want = gpuCombinePart
	} else if h.shared() {
		want = sharedCombinePart(int(h.entries))
	}
	if len(part) != want {
		return fmt.Errorf("%d bytes, want %d for %d rows", len(part), want, rows)
	}
	return nil
}
