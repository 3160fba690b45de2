package collectives

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/slots"
)

// Kind is the type of an operation.
type Kind uint8

// The kinds of operation.
const (
	Barrier Kind = iota + 1
	AllReduce
	AllGather
	AllToAll
	Broadcast
	Exchange // a dispatch, a combine, or any other all-to-all in which only the sender knows the size of each part
	ReduceScatter
	Reduce
	Gather
	Scatter
	numKinds // the number of kinds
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

// sameResultOnAll reports whether all ranks get the same result. A rank that has finished can then supply the result to any other.
func (k Kind) sameResultOnAll() bool { return k == Barrier || k == AllReduce || k == AllGather }

// Call is one operation as its caller asked for it. All lengths are bytes.
type Call struct {
	Kind   Kind
	DType  dtype.DType
	Reduce dtype.ReduceOp
	Root   int // the group rank of the root, for Broadcast, Reduce, Gather and Scatter

	// In is this rank's contribution, and Out receives the result. They may be the same memory (in place), but must not overlap otherwise.
	// After an error, the contents of Out are undefined, including an In that lies within it.
	//
	//	AllReduce, Broadcast  equal lengths
	//	AllGather             Out has all contributions in rank order
	//	AllToAll              In and Out are the parts in rank order, sized by InParts and OutParts
	//	Reduce                In on all, equal lengths; Out on Root alone
	//	ReduceScatter         In has the parts for all ranks in rank order, sized by InParts; Out is this rank's, reduced
	//	Gather                Out, on Root alone, has all contributions in rank order, sized by OutParts
	//	Scatter               In, on Root alone, has the parts for all ranks in rank order, sized by InParts
	//
	// For ReduceScatter, Gather and Scatter, in place means that the shorter buffer is this rank's part of the longer one. On ranks other
	// than Root, the Out of Reduce and Gather and the In of Scatter are ignored.
	In, Out []byte
	// Ins and Outs replace In and Out with a list of slices, which are treated as concatenated. Each slice must hold whole elements, and
	// the corresponding In or Out must be nil.
	Ins, Outs [][]byte
	// For AllToAll, InParts[r] and OutParts[r] are the bytes sent to and received from rank r. AllGather and Gather use OutParts, and
	// ReduceScatter and Scatter use InParts, for the size of each rank's part. Those sizes must be equal on all ranks.
	InParts, OutParts []int

	Factor   float64       // PremulSum: multiplies this rank's elements before the sum; may differ between ranks
	Deadline time.Duration // the timeout; the longest among the arrived ranks applies; 0 selects the group's
	Digest   uint64        // Exchange: a value that must be equal on all ranks

	// Buffers may be GPU memory, but then they must be on all ranks. The operation starts when Stream has finished the work that was queued
	// on it before the call. When the operation has ended, any stream may use the output.
	Stream uintptr // a CUstream; 0 selects the stream given to cuda.WithStream, or else the legacy default stream
	GPU    bool    // the operation runs on GPU memory; a rank must set this only if all of its own buffers are nil
	Host   bool    // the buffers are known to be host memory, so the CUDA driver need not be asked

	// Exchange only. See pg.Exchange.
	Fill func(r int, dst []byte)
	Take func(parts [][]byte) error

	in, out int // total bytes of input and output; set by check
	all     int // for ReduceScatter, Reduce, Gather and Scatter: the total bytes of all ranks' parts
}

// Bytes returns the total lengths of the input and the output.
func (c *Call) Bytes() (in, out int) { return bytesIn(c.In, c.Ins), bytesIn(c.Out, c.Outs) }

// ErrBadCall reports an invalid call that was detected locally, before anything was sent.
type ErrBadCall struct {
	Kind Kind
	Why  string
}

func (e *ErrBadCall) Error() string { return "serry: " + e.Kind.String() + ": " + e.Why }

// sum validates a list of part sizes, one for each rank, and returns their total.
func (c *Call) sum(parts []int, size int) (n int, err error) {
	if len(parts) != size {
		return 0, &ErrBadCall{c.Kind, fmt.Sprintf("%d part sizes given, the group has %d ranks", len(parts), size)}
	}
	bits := 0 // the OR of all sizes; elements have a power-of-two size, so one test of this checks that all are whole elements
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

// check validates a call for a group of size ranks, and records its lengths.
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

// checkPieces validates the buffers that are given as lists of slices (Ins and Outs).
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

// length returns the size in bytes of this rank's contribution.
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

// header describes a call, so that ranks can check that their calls match. It is stored in the staging buffer, and starts the first frame:
//
//	0 operation  1 dtype  2 reduce  3 phase, and wholeBit  4 root (4)
//	8 digest of the rest   16 bytes that must agree   24 deadline (ns)   32 caller's digest   40 digest of the part sizes
//	48 length of this rank's contribution (may differ)   56 AllToAll: balance (see balanceOf)
//
// An exchange has its claim at 4, 16, 40 and 56 (claim.go).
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
	whole                bool // the rank sends all of its input to all members (whole.go); may differ between ranks
}

// balanceOf returns a hash of the sizes that a rank sends, minus a hash of those that it receives. The sum over all ranks is zero if every
// pair agrees. A rank can thus check all sizes before it decides, including those between other ranks.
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
	if h.whole {
		b[3] |= wholeBit
	}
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
	h.kind, h.dt, h.red, h.phase, h.whole = b[0], b[1], b[2], b[3]&^wholeBit, sentWhole(b)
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
	case Kind(h.kind) == Exchange: // its other fields hold a claim
		return f("digest", fmt.Sprintf("%x", h.caller), fmt.Sprintf("%x", o.caller))
	case h.dt != o.dt:
		return f("dtype", dtype.DType(h.dt), dtype.DType(o.dt))
	case h.red != o.red:
		return f("reduce op", dtype.ReduceOp(h.red), dtype.ReduceOp(o.red))
	case h.root != o.root:
		return f("root", h.root, o.root)
	case h.bytes != o.bytes:
		return f("length", fmt.Sprint(h.bytes, " bytes"), fmt.Sprint(o.bytes, " bytes"))
	case h.caller != o.caller:
		memory := map[bool]string{false: "host memory", true: "GPU memory"}
		return f("device", memory[h.caller == gpuCaller], memory[o.caller == gpuCaller]) +
			" (a rank with no data passes an empty slice of GPU memory, or sets Call.GPU or SERRY_GPU_MEMORY)"
	case h.parts != o.parts:
		return f("part sizes", "others", "others")
	}
	return f("call digest", fmt.Sprintf("%x", h.digest), fmt.Sprintf("%x", o.digest))
}
