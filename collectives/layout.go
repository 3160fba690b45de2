package collectives

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/regcache"
)

// An arena is a process's shared memory. Only that process writes it, and the others of its host map it read-only.
//
//	0          directory: 1024 entries of 32 bytes {group id, offset of the area, SlotBytes, depth<<32 | lanes<<24 | size}
//	32 KiB..   areas, and blocks (blocks.go)
//	...        the Heap
//
// An area belongs to one group. The start of its first page, before the offsets below, is the status page (status.go).
//
//	0          done: this rank has returned from every operation up to this sequence
//	8          allLocalEpoch: the current epoch if this rank shares memory with all members, else 0
//	16         core: sequence<<16 | core+1, where this rank last began to yield; a hint
//	24         told: epoch<<48 | the sequence up to which this rank has acknowledged for its host (hostacks.go)
//	128        completing: it may be about to return from operations up to this sequence
//	256        staging buffers, depth x lanes of them
//	...        hostAckWords words like told, for the hosts whose gateway is this rank
//
// A staging buffer holds the contribution to one operation, or to one half of a pair if lanes is 2. Words that different ranks poll are 128
// bytes apart.
//
//	0          pub: stamp<<20 | chunks published<<1 | sealed
//	8          origin: 1 + the arena offset of an input, or of an exchange's parts, that peers read directly; else 0
//	16         lent: the input of a single copy, while pub has no chunk: 1<<63 | address, or 1<<62 | offset in the arena (singlecopy.go)
//	24         got: stamp<<20, if this rank has read all that was lent to it
//	32         advice: stamp<<20 | copyMode;  40 began, by the host's clock;  48 took, in nanoseconds (hints: autotune.go)
//	64, 72     lanes: the progress of a schedule's waves that share values through the data (messages.go)
//	128        ack: stamp<<20 | chunks consumed<<1           (this rank's reading of the same operation)
//	           or stamp<<20 | 1                              (it is a relay, and waits for the parts of its host)
//	256        hold: stamp<<20 | 1                           (the completion hop: this rank holds all that it needs)
//	264, 272   heard: stamp<<20 | 1                          (this gateway has all parts, and all holds: gateway.go)
//	384        the call (callBytes), then {offset, length} for each rank of the group (16 bytes each)
//	...        the board, in a large group with exchanges (summary.go)
//	...        data: SlotBytes, 4 KiB aligned
//
// A stamp is the low 14 bits of the epoch and the low 30 bits of the sequence number.
const (
	dirEntries   = 1024
	entryBytes   = 32
	dirBytes     = dirEntries * entryBytes
	areaHeader   = 256
	pubOffset    = 0
	originOffset = 8
	lentOffset   = 16
	gotOffset    = 24
	adviceOffset = 32
	beganOffset  = 40
	tookOffset   = 48
	lanesOffset  = 64
	ackOffset    = 128
	holdOffset   = 256
	heardOffset  = 264
	callOffset   = 384
	callBytes    = 64
	countsOffset = callOffset + callBytes
	pageBytes    = 4096
	maxChunks    = 1<<19 - 1
	stampShift   = 20
	sealedBit    = 1
	stampSeqLen  = 30
)

func stampOf(epoch, seq uint64) uint64 {
	return (epoch&(1<<14-1))<<stampSeqLen | seq&(1<<stampSeqLen-1)
}

// invalidate clears one of this rank's words before the data that it guards is overwritten. It uses a swap and a load, because on arm64 the
// plain stores that follow an atomic store may become visible before it.
func invalidate(w Word) {
	for !w.CompareAndSwap(w.Load(), 0) {
	}
	w.Load()
}

// area is one rank's shared memory for one group. It is this rank's own, or a read-only view of a peer's.
type area struct {
	done, completing    Word
	allLocalEpoch, core Word
	staging             []stagingBuffer // indexed by (seq % Shape.Depth) * Shape.Lanes + the half of a pair
	status              statusPage      // set only in this rank's own area

	told   Word
	arena  []byte
	acksAt int // the offset of the hosts' acknowledgements in arena
}

// hostAck returns the word for the acknowledgements of a host (remoteHost.place).
func (a *area) hostAck(m Memory, place int) Word { return m.Word64(a.arena, a.acksAt+8*place) }

// stagingBuffer gives access to the words and data of one staging buffer. Its owner may reuse it at any time after evicting a reader, so a
// reader must check bounds, and must check the stamp in pub again after it has read.
type stagingBuffer struct {
	pub, ack, hold Word
	origin         Word
	call           []byte // the call header, callBytes long
	counts         []byte // the table of an AllToAll or an exchange: 16 bytes for each rank
	data           []byte

	lent, got, advice, began, took Word
	lanes                          [2]Word

	heard   [stages]Word
	arena   []byte
	boardAt int // the offset of the board in arena
}

// Shape gives the dimensions of a group's shared memory. It must be equal on all members.
type Shape struct {
	Size      int // the number of ranks
	SlotBytes int // capacity of one staging buffer
	Depth     int // the number of operations that may be in flight
	Lanes     int // staging buffers per operation: 2 for pairs (dispatch and combine), else 1
}

// eager returns the size up to which a contribution is published in one piece. A larger one passes in chunks through a ring in the staging
// buffer. The ring is only as large as is needed to keep all ranks busy, so that it stays in the caches.
func (s Shape) eager() int { return min(s.SlotBytes, eagerBytes) }

// maxRetained returns the most bytes that a rank can retain for others. They must fit in one piece: in a staging buffer for local members,
// and in a single frame when they are forwarded.
func (s Shape) maxRetained() int { return min(s.eager(), wire.MaxPayload-callBytes) }

// small returns the size up to which data counts as small. Copying such data costs less than the extra step between the ranks that
// would save the copy.
func (s Shape) small() int { return s.eager() / 4 }

// chunk returns the size of a chunk. Chunks are small, so that the reader starts early and finds the data in a shared cache. A 1 MiB
// broadcast between 2 ranks takes three times as long with 512 KiB chunks as with four of 128 KiB.
func (s Shape) chunk() int { return min(s.SlotBytes/2, chunkBytes) }

func (s Shape) ringSize() int { return min(s.SlotBytes/s.chunk(), ringPlaces) }

// place returns the offset of chunk k in the staging buffer.
func (s Shape) place(k int) int { return k % s.ringSize() * s.chunk() }

const (
	eagerBytes = 256 << 10
	chunkBytes = 128 << 10
	ringPlaces = 8
)

func (s Shape) dataOffset() int {
	return (countsOffset + 16*s.Size + s.boardBytes() + pageBytes - 1) &^ (pageBytes - 1)
}

func (s Shape) stagingStride() int { return s.dataOffset() + (s.SlotBytes+pageBytes-1)&^(pageBytes-1) }

// Bytes returns how much of the arena a group of this shape takes.
func (s Shape) Bytes() int { return s.areaBytes() }

func (s Shape) areaBytes() int {
	return (areaHeader+s.Depth*s.Lanes*s.stagingStride()+8*hostAckWords+pageBytes-1)&^(pageBytes-1) + pageBytes
}

// view returns the area at offset off of an arena. The caller has checked the bounds.
func (s Shape) view(m Memory, arena []byte, off int) *area {
	a := &area{done: m.Word64(arena, off), completing: m.Word64(arena, off+128),
		allLocalEpoch: m.Word64(arena, off+8), core: m.Word64(arena, off+16)}
	a.told, a.arena, a.acksAt = m.Word64(arena, off+24), arena, off+areaHeader+s.Depth*s.Lanes*s.stagingStride()
	for i := range s.Depth * s.Lanes {
		b := off + areaHeader + i*s.stagingStride()
		d := b + s.dataOffset()
		a.staging = append(a.staging, stagingBuffer{
			pub: m.Word64(arena, b+pubOffset), ack: m.Word64(arena, b+ackOffset), hold: m.Word64(arena, b+holdOffset),
			origin: m.Word64(arena, b+originOffset),
			call:   arena[b+callOffset : b+callOffset+callBytes : b+callOffset+callBytes],
			counts: arena[b+countsOffset : b+countsOffset+16*s.Size : b+countsOffset+16*s.Size],
			data:   arena[d : d+s.SlotBytes : d+s.SlotBytes],

			lent: m.Word64(arena, b+lentOffset), got: m.Word64(arena, b+gotOffset),
			advice: m.Word64(arena, b+adviceOffset), began: m.Word64(arena, b+beganOffset), took: m.Word64(arena, b+tookOffset),
			lanes: [...]Word{m.Word64(arena, b+lanesOffset), m.Word64(arena, b+lanesOffset+8)},
			heard: [...]Word{m.Word64(arena, b+heardOffset), m.Word64(arena, b+heardOffset+8)},
			arena: arena, boardAt: b + countsOffset + 16*s.Size,
		})
	}
	return a
}

// Arena allocates the shared memory of this process's groups. It is safe for concurrent use. Its exported fields must be set before it is
// passed to New.
type Arena struct {
	// Registered keeps the arena registered with RDMA adapters between operations. It is nil without them.
	Registered *regcache.Cache

	// Locals returns the arenas of the other live processes of this host. It is nil if there are none.
	Locals func() [][]byte
	// Memory provides the shared words and the clock of all groups. nil selects the real ones.
	Memory Memory
	// Heap manages the memory that follows the areas. It may be nil.
	Heap *Heap
	// AlwaysLend selects the single-copy path wherever it is possible, and not only where it is faster.
	AlwaysLend bool
	// NeverLend disables the single-copy path, even for an input in the Heap.
	NeverLend bool
	// Pages, if set, commits memory range by range, and returns it when a group closes.
	Pages Pages
	// Uncapped means that the arena is far larger than the memory that will be used.
	Uncapped bool

	mu      sync.Mutex
	mem     []byte
	reserve func(n int) error
	spans   []span // allocated ranges, ascending; guarded by mu
}

// span is an allocated range of the arena: an area with its directory entry, a block, or a piece of the Heap.
type span struct {
	off, end, entry int
	group           uint64
}

// check returns an error for dimensions that are so large that a size in bytes could overflow.
func (s Shape) check() error {
	if s.Size < 0 || s.Size > 1<<16 || s.SlotBytes < 0 || s.SlotBytes > 1<<40 || s.Depth < 0 || s.Depth > 1<<10 || s.Lanes < 0 || s.Lanes > 2 {
		return fmt.Errorf("collectives: %d x %d slots of %d bytes for %d ranks: want slots of at most 1 TiB, and at most 1024 of them", s.Depth, s.Lanes, s.SlotBytes, s.Size)
	}
	return nil
}

// NewArena returns an Arena that manages mem, this process's shared memory. reserve must commit the first n bytes of mem; none need to be
// committed yet. first is the shape of the first group. NewArena commits that group's memory, and fails if it does not fit.
func NewArena(mem []byte, reserve func(n int) error, first Shape) (*Arena, error) {
	if err := first.check(); err != nil {
		return nil, err
	}
	if need := dirBytes + first.areaBytes(); len(mem) < need {
		return nil, NoRoom("arena of %d bytes, at least %d are needed", len(mem), need)
	} else if err := reserve(need); err != nil {
		return nil, fmt.Errorf("collectives: %w", err)
	}
	return &Arena{mem: mem, reserve: reserve}, nil
}

// ErrNoRoom reports that the arena is too small for an allocation.
type ErrNoRoom struct{ Why string }

func (e *ErrNoRoom) Error() string {
	if !strings.Contains(e.Why, "slots") {
		return "collectives: " + e.Why + ": raise SERRY_SHM_BYTES, or unset it"
	}
	return "collectives: " + e.Why + ": raise SERRY_SHM_BYTES or use smaller slots"
}

// NoRoom returns an *ErrNoRoom with a formatted reason.
func NoRoom(why string, a ...any) error { return &ErrNoRoom{fmt.Sprintf(why, a...)} }

// room returns the first offset, at or after from, at which need bytes are free, and the index of the span that follows it.
func room(spans []span, from, need int) (off, at int) {
	off = from
	for i, sp := range spans {
		if sp.off-off >= need {
			break
		}
		off, at = sp.end, i+1
	}
	return off, at
}

// Prepare commits the memory for groups of these shapes in advance. Committing is slow, and New may run on a goroutine that must not block.
// Prepare ignores errors, since New reports them.
func (a *Arena) Prepare(shapes ...Shape) {
	a.mu.Lock()
	spans := slices.Clone(a.spans)
	a.mu.Unlock()
	for _, s := range shapes {
		if s.check() != nil {
			continue
		}
		off, at := room(spans, dirBytes, s.areaBytes())
		spans = slices.Insert(spans, at, span{off: off, end: off + s.areaBytes()})
		if off+s.areaBytes() <= len(a.mem) {
			_ = space{a}.Commit(off, s.areaBytes())
		}
	}
}

// alloc creates the area of a group, and publishes it in the directory. The group's first operation is done+1.
func (a *Arena) alloc(m Memory, group uint64, s Shape, done uint64) (*area, error) {
	sp, err := a.take(group, s)
	if err != nil {
		return nil, err
	}
	start := sp.off + (pageBytes-areaHeader%pageBytes)%pageBytes // page-aligns the data of the staging buffers
	v := s.view(m, a.mem, start)
	v.status = a.mem[start-statusBytes : start : start]
	clear(v.status)
	for i := range v.staging { // plain stores suffice, because no peer can find the area yet
		clear(a.mem[start+areaHeader+i*s.stagingStride():][adviceOffset : tookOffset+8])
		clear(a.mem[start+areaHeader+i*s.stagingStride():][heardOffset:callOffset])
		clear(a.mem[v.staging[i].boardAt:][:s.boardBytes()])
	}
	clear(a.mem[start+24:][:8])
	clear(a.mem[v.acksAt:][:8*hostAckWords])
	v.done.Store(done)
	v.completing.Store(done)
	for i := range v.staging {
		v.staging[i].pub.Store(0)
		v.staging[i].ack.Store(0)
		v.staging[i].hold.Store(0)
	}
	e := sp.entry * entryBytes
	m.Word64(a.mem, e+8).Store(uint64(start))
	m.Word64(a.mem, e+16).Store(uint64(s.SlotBytes))
	m.Word64(a.mem, e+24).Store(uint64(s.Depth)<<32 | uint64(s.Lanes)<<24 | uint64(s.Size))
	m.Word64(a.mem, e).Store(group)
	return v, nil
}

// take allocates and commits the memory for an area of this shape.
func (a *Arena) take(group uint64, s Shape) (sp span, err error) {
	if err := s.check(); err != nil {
		return sp, err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	need := s.areaBytes()
	off, at := room(a.spans, dirBytes, need)
	if off+need > len(a.mem) {
		return sp, NoRoom("no room for a group of %d ranks: its slots take %d bytes (%d x %d x %d) and %d of %d are left",
			s.Size, need, s.Depth, s.Lanes, s.SlotBytes, len(a.mem)-off, len(a.mem))
	}
	if err := (space{a}).Commit(off, need); err != nil {
		return sp, fmt.Errorf("collectives: no memory for a group of %d ranks, whose slots take %d bytes: %w", s.Size, need, err)
	}
	sp = span{off: off, end: off + need, group: group}
	for slices.ContainsFunc(a.spans, func(t span) bool { return t.entry == sp.entry }) {
		sp.entry++
	}
	if sp.entry == dirEntries {
		return sp, fmt.Errorf("collectives: %d groups are open already: close some", dirEntries)
	}
	a.spans = slices.Insert(a.spans, at, sp)
	return sp, nil
}

// free releases the area of a group. No peer may read it any more.
func (a *Arena) free(m Memory, group uint64) {
	a.mu.Lock()
	i, sp := slices.IndexFunc(a.spans, func(sp span) bool { return sp.group == group && sp.entry != noEntry }), span{}
	if i >= 0 {
		sp = a.spans[i]
	}
	a.mu.Unlock()
	if i < 0 {
		return
	}
	m.Word64(a.mem, sp.entry*entryBytes).Store(0) // unpublish it before the range can be reused
	space{a}.Give(sp.off)
}

// find returns a peer's area for the group, or nil if the peer has not created it yet. The peer could write anything to its directory, so
// each value is read once and checked.
func find(m Memory, arena []byte, group uint64, s Shape) (*area, error) {
	if len(arena) < dirBytes {
		return nil, fmt.Errorf("arena of %d bytes", len(arena))
	}
	for i := range dirEntries {
		if m.Word64(arena, i*entryBytes).Load() != group {
			continue
		}
		off := m.Word64(arena, i*entryBytes+8).Load()
		bytes, dls := m.Word64(arena, i*entryBytes+16).Load(), m.Word64(arena, i*entryBytes+24).Load()
		if bytes != uint64(s.SlotBytes) || dls != uint64(s.Depth)<<32|uint64(s.Lanes)<<24|uint64(s.Size) {
			return nil, fmt.Errorf("its slots are %d x %d x %d bytes for %d ranks, ours %d x %d x %d for %d: use the same options on all ranks",
				dls>>32, dls>>24&0xff, bytes, dls&0xffffff, s.Depth, s.Lanes, s.SlotBytes, s.Size)
		}
		if need := uint64(s.areaBytes() - pageBytes); off < dirBytes || off%128 != 0 || need > uint64(len(arena)) || off > uint64(len(arena))-need {
			return nil, fmt.Errorf("directory entry %d points to %d, outside of its arena", i, off)
		}
		return s.view(m, arena, int(off)), nil
	}
	return nil, nil
}

var le = binary.LittleEndian
