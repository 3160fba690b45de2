package collectives

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/slots"
)

// Kind is an operation.
type Kind uint8

// The operations. Their classes decide what a rank waits for before it returns when members are on several hosts.
const (
	Barrier Kind = iota + 1
	AllReduce
	AllGather
	AllToAll
	Broadcast
	Exchange // dispatch and combine, and anything whose parts only the sender can size
	ReduceScatter
	Reduce
	Gather
	Scatter
	numKinds // one more than the last
)

func (k Kind) String() string {
	switch k {
	case Barrier:
		return "barrier"
	case AllReduce:
		return "all_reduce"
	case AllGather:
		return "all_gather"
	case AllToAll:
		return "all_to_all"
	case Broadcast:
		return "broadcast"
	case Exchange:
		return "exchange"
	case ReduceScatter:
		return "reduce_scatter"
	case Reduce:
		return "reduce"
	case Gather:
		return "gather"
	case Scatter:
		return "scatter"
	}
	return fmt.Sprintf("operation %d", uint8(k))
}

// allHoldTheSame says that who has finished holds what any other lacks (class a); otherwise a rank returns only when
// every member has said that it holds all (class b).
func (k Kind) sameResultOnAll() bool { return k == Barrier || k == AllReduce || k == AllGather }

// Call is one operation as its caller asked for it. All lengths are bytes.
type Call struct {
	Kind   Kind
	DType  dtype.DType
	Reduce dtype.ReduceOp
	Root   int // rank, for Broadcast, Reduce, Gather and Scatter

	// In is this rank's contribution, Out the result; they may be the same memory (in place), else must not overlap. After an
	// error Out holds anything, and so does an In that lies in it.
	//
	//	AllReduce, Broadcast  equal lengths
	//	AllGather             Out has all contributions in rank order
	//	AllToAll              In and Out are the parts in rank order, sized by InParts and OutParts
	//	Reduce                In on all, equal lengths; Out on Root alone
	//	ReduceScatter         In has the parts for all ranks in rank order, sized by InParts; Out is this rank's, reduced
	//	Gather                Out, on Root alone, has all contributions in rank order, sized by OutParts
	//	Scatter               In, on Root alone, has the parts for all ranks in rank order, sized by InParts
	//
	// In place means for ReduceScatter, Gather and Scatter: the shorter one is this rank's part of the longer one. What a
	// rank other than Root gives as Out of Reduce or Gather, or as In of Scatter, is not looked at.
	In, Out []byte
	// Ins and Outs are In and Out in several pieces that follow each other, each of whole elements; then In or Out is nil.
	Ins, Outs [][]byte
	// InParts[r], OutParts[r]: AllToAll, bytes for and from rank r. In the others bytes of the part of rank r, equal on all:
	// OutParts for AllGather and Gather, InParts for ReduceScatter and Scatter.
	InParts, OutParts []int

	Factor   float64       // for PremulSum: what this rank's elements are multiplied with first; the ranks may have different ones
	Deadline time.Duration // the largest of those of the ranks that have arrived counts; 0: the group's
	Digest   uint64        // Exchange: the caller's own digest

	// Buffers may be GPU memory, on all ranks or on none. The operation starts when Stream has finished what was queued on it
	// before the call, and when it has ended, any stream may use the output.
	Stream uintptr // a CUstream; 0: that of cuda.WithStream, else the legacy default stream
	GPU    bool    // the buffers must be GPU memory; a rank needs it only if its own are all nil
	Host   bool    // the buffers are known to be host memory, so the CUDA driver need not be asked

	// Exchange only. See pg.Exchange.
	Fill func(r int, dst []byte)
	Take func(parts [][]byte) error

	in, out int // bytes of In and Out, or of their pieces; check counts them
	all     int // parted operations: of the parts of all ranks
}

// Bytes is the length of input and output, in one piece or several.
func (c *Call) Bytes() (in, out int) { return bytesIn(c.In, c.Ins), bytesIn(c.Out, c.Outs) }

// ErrBadCall is a call that no peer has to see to know that it is wrong.
type ErrBadCall struct {
	Kind Kind
	Why  string
}

func (e *ErrBadCall) Error() string { return "serry: " + e.Kind.String() + ": " + e.Why }

// sum adds the sizes of parts up, one for each rank.
func (c *Call) sum(parts []int, size int) (n int, err error) {
	if len(parts) != size {
		return 0, &ErrBadCall{c.Kind, fmt.Sprintf("%d part sizes given, the group has %d ranks", len(parts), size)}
	}
	bits := 0 // the size of an element is a power of two
	for r, x := range parts {
		if x < 0 {
			return 0, &ErrBadCall{c.Kind, fmt.Sprintf("part of rank %d has %d bytes", r, x)}
		}
		n, bits = n+x, bits|x
	}
	if c.Kind != Exchange && bits&(c.DType.Size()-1) != 0 {
		return 0, &ErrBadCall{c.Kind, fmt.Sprintf("parts of %v bytes are not whole elements of %v", parts, c.DType)}
	}
	return n, nil
}

// check finds what is wrong with a call in a group of size ranks.
func (c *Call) check(size, rank int) error {
	bad := func(f string, a ...any) error { return &ErrBadCall{c.Kind, fmt.Sprintf(f, a...)} }
	switch c.Kind {
	case Barrier:
		return nil
	case Exchange:
		if c.Fill == nil || c.Take == nil {
			return bad("Fill and Take must be given")
		}
		_, err := c.sum(c.InParts, size)
		return err
	case AllReduce, Broadcast, AllGather, AllToAll, ReduceScatter, Reduce, Gather, Scatter:
	default:
		return bad("unknown operation")
	}
	es := c.DType.Size()
	if es <= 0 {
		return bad("unknown dtype %v", c.DType)
	}
	c.in, c.out = len(c.In), len(c.Out)
	if c.Ins != nil || c.Outs != nil {
		if err := c.checkPieces(es); err != nil {
			return err
		}
	}
	if c.in%es != 0 || c.out%es != 0 {
		return bad("%d bytes in and %d out are not whole elements of %v", c.in, c.out, c.DType)
	}
	if c.Kind.reduces() {
		err := dtype.Reducible(c.DType, c.Reduce)
		if err == nil && c.Reduce == dtype.PremulSum {
			err = dtype.Factor(c.DType, c.Factor)
		}
		if err != nil {
			return bad("%v", err)
		}
	}
	if c.Kind.parted() {
		return c.checkParts(size, rank)
	}
	switch c.Kind {
	case Broadcast:
		if c.Root < 0 || c.Root >= size {
			return bad("root is rank %d, the group has %d ranks", c.Root, size)
		}
		if c.Root != rank {
			return nil
		}
		fallthrough
	case AllReduce:
		if c.in != c.out {
			return bad("input has %d bytes, output %d", c.in, c.out)
		}
	case AllGather:
		n, err := c.sum(c.OutParts, size)
		if err != nil {
			return err
		}
		if n != c.out {
			return bad("parts have %d bytes, the output %d", n, c.out)
		}
		if c.OutParts[rank] != c.in {
			return bad("input has %d bytes, the part of rank %d is %d", c.in, rank, c.OutParts[rank])
		}
	case AllToAll:
		ni, err := c.sum(c.InParts, size)
		if err != nil {
			return err
		}
		no, err := c.sum(c.OutParts, size)
		if err != nil {
			return err
		}
		if ni != c.in || no != c.out {
			return bad("parts have %d bytes in and %d out, the buffers %d and %d", ni, no, c.in, c.out)
		}
	}
	return nil
}

// checkPieces is check for buffers in several pieces.
func (c *Call) checkPieces(es int) error {
	if c.Ins != nil && c.In != nil || c.Outs != nil && c.Out != nil {
		return &ErrBadCall{c.Kind, "a buffer is given both as one slice and as a list of slices: one must be nil"}
	}
	for _, ps := range [...][][]byte{c.Ins, c.Outs} {
		for i, p := range ps {
			if len(p)%es != 0 {
				return &ErrBadCall{c.Kind, fmt.Sprintf("piece %d has %d bytes, which are not whole elements of %v", i, len(p), c.DType)}
			}
		}
	}
	c.in, c.out = c.Bytes()
	return nil
}

// length is the bytes of this rank's contribution.
func (c *Call) length(rank int) int {
	switch c.Kind {
	case AllReduce, AllGather, AllToAll, ReduceScatter, Reduce, Gather:
		return c.in
	case Broadcast, Scatter:
		if c.Root == rank {
			return c.in
		}
	case Exchange:
		n := 0
		for _, x := range c.InParts {
			n += x
		}
		return n
	}
	return 0
}

// header is the part of a call that must be equal on all ranks. In a slot, and at the head of the first frame:
//
//	0 operation  1 dtype  2 reduce  3 phase  4 root (4)
//	8 digest of the rest   16 bytes that must agree   24 deadline (ns)   32 caller's digest   40 digest of the part sizes
//	48 length of this rank's contribution (may differ)   56 AllToAll: what it gives less what it takes (balance)
type header struct {
	kind, dt, red, phase uint8
	root                 uint32
	digest               uint64
	bytes                uint64
	deadline             int64
	caller               uint64
	parts                uint64
	length               uint64
	balance              uint64
}

// balanceOf hashes what a rank gives to the ranks of a version, less what it takes from them. Over all ranks the sum is
// zero if each takes what the other gives, so that whoever decides knows that all sizes fit, also those between others.
func (c *Call) balanceOf(rank int, ranks *slots.Set) (b uint64) {
	pair := func(from, to, n int) uint64 {
		x := (uint64(from)<<42 ^ uint64(to)<<52 ^ uint64(n) + 1) * 0x9e3779b97f4a7c15
		x = (x ^ x>>29) * 0xbf58476d1ce4e5b9
		return x ^ x>>32
	}
	for r := ranks.Next(0); r >= 0; r = ranks.Next(r + 1) {
		b += pair(rank, r, c.InParts[r]) - pair(r, rank, c.OutParts[r])
	}
	return b
}

func (c *Call) header(h *header, rank int, phase uint8, onGPU bool) {
	*h = header{kind: uint8(c.Kind), phase: phase, deadline: int64(c.Deadline), length: uint64(c.length(rank))}
	if onGPU {
		h.caller = gpuCaller
	}
	switch c.Kind {
	case AllReduce:
		h.dt, h.red, h.bytes = uint8(c.DType), uint8(c.Reduce), uint64(c.in)
	case Broadcast:
		h.dt, h.root, h.bytes = uint8(c.DType), uint32(c.Root), uint64(c.out)
	case AllGather:
		h.dt, h.bytes = uint8(c.DType), uint64(c.out)
		h.parts = hashOf(c.OutParts)
	case AllToAll:
		h.dt = uint8(c.DType)
	case Exchange:
		h.caller = c.Digest
	case ReduceScatter, Reduce, Gather, Scatter:
		c.headParts(h)
	}
	d := uint64(h.kind) | uint64(h.dt)<<8 | uint64(h.red)<<16 | uint64(h.phase)<<24 | uint64(h.root)<<32
	for _, x := range [...]uint64{h.bytes, h.caller, h.parts} {
		d = (d ^ x) * 0x9e3779b97f4a7c15
		d ^= d >> 29
	}
	h.digest = d
}

func (h *header) put(b []byte) {
	b[0], b[1], b[2], b[3] = h.kind, h.dt, h.red, h.phase
	le.PutUint32(b[4:], h.root)
	le.PutUint64(b[8:], h.digest)
	le.PutUint64(b[16:], h.bytes)
	le.PutUint64(b[24:], uint64(h.deadline))
	le.PutUint64(b[32:], h.caller)
	le.PutUint64(b[40:], h.parts)
	le.PutUint64(b[48:], h.length)
	le.PutUint64(b[56:], h.balance)
}

func (h *header) get(b []byte) {
	h.kind, h.dt, h.red, h.phase = b[0], b[1], b[2], b[3]
	h.root = le.Uint32(b[4:])
	h.digest, h.bytes, h.deadline = le.Uint64(b[8:]), le.Uint64(b[16:]), int64(le.Uint64(b[24:]))
	h.caller, h.parts, h.length, h.balance = le.Uint64(b[32:]), le.Uint64(b[40:]), le.Uint64(b[48:]), le.Uint64(b[56:])
}

// differs names the first field in which two ranks' calls disagree.
func (h *header) differs(o *header, mine, theirs int) string {
	f := func(field string, a, b any) string {
		return fmt.Sprintf("%s: rank %d has %v, rank %d has %v", field, mine, a, theirs, b)
	}
	switch {
	case h.kind != o.kind:
		return f("operation", Kind(h.kind), Kind(o.kind))
	case h.phase != o.phase:
		return f("phase", h.phase, o.phase)
	case h.dt != o.dt:
		return f("dtype", dtype.DType(h.dt), dtype.DType(o.dt))
	case h.red != o.red:
		return f("reduce op", dtype.ReduceOp(h.red), dtype.ReduceOp(o.red))
	case h.root != o.root:
		return f("root", h.root, o.root)
	case h.bytes != o.bytes:
		return f("length", fmt.Sprint(h.bytes, " bytes"), fmt.Sprint(o.bytes, " bytes"))
	case h.caller != o.caller && Kind(h.kind) != Exchange:
		memory := map[bool]string{false: "host memory", true: "GPU memory"}
		return f("device", memory[h.caller == gpuCaller], memory[o.caller == gpuCaller]) +
			" (a rank with no data passes an empty slice of GPU memory, or sets Call.GPU or SERRY_GPU_MEMORY)"
	case h.caller != o.caller:
		return f("digest", fmt.Sprintf("%x", h.caller), fmt.Sprintf("%x", o.caller))
	case h.parts != o.parts:
		return f("part sizes", "others", "others")
	}
	return f("call digest", fmt.Sprintf("%x", h.digest), fmt.Sprintf("%x", o.digest))
}
