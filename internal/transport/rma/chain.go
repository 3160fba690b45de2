package rma

import (
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// maxRequestsPerPart is the most work requests that one part of a slice needs. A part is no larger than a piece, so it crosses at most one
// local and one remote piece boundary.
const maxRequestsPerPart = 3

// chainBuilder turns a slice into a chain, which is a list of RDMA work requests that are posted together. It caches the target's grants.
type chainBuilder struct {
	set         *rails.Set
	rail        *rails.Rail
	pieceShift  uint // the target's Limits.PieceShift
	inlineBytes int
	hasLayouts  bool // the target has featureLayouts

	grants  map[pieceID]grant
	wanted  []wantedGrant
	invalid []wantedGrant // the invalid keys in the last answer; they are not cached, so that wrong keys cannot fill grants
	moved   []keyLayout   // the regions that the last answer has redirected to other ports
	recent  [128]struct { // caches grants, because a map lookup would be a quarter of a request's cost
		wantedGrant
		rails.Grant
	}

	// The outcome of build:
	requests    []rdma.Request
	direct      bool          // the adapter accesses the user's memory directly, after Post has returned
	stage       *rails.Buffer // the staging buffer; kept for the next chain if this one does not use it
	stagedBytes int
	copies      [][]byte
	placed      bool          // the slice was already routed by its layout, so the target must not redirect it again
	flush       bool          // the chain writes to a GPU that the target must flush
	bounce      *bounceBuffer // the bounce buffer that the chain accesses instead of the regions, or nil

	gpu    *gpu.Device // the GPU of the slice's local memory
	copier gpucopy.Copier
}

// wantedGrant identifies a piece for which a grant is needed.
type wantedGrant struct {
	key   device.Key
	index uint64
}

func (b *chainBuilder) init(set *rails.Set, rail *rails.Rail, c *railConnection) {
	*b = chainBuilder{set: set, rail: rail, pieceShift: c.pieceShift, inlineBytes: c.Limits.InlineBytes, hasLayouts: c.control.hasLayouts(), grants: map[pieceID]grant{}}
}

// build builds the chain of a slice. The caller holds the guard of the slice's queue. build returns what must be obtained before it can
// succeed, or the error with which the slice fails.
func (b *chainBuilder) build(s *slice) (missing lack, refusal error) {
	b.begin(s)
	need, locals, bounces := device.RemoteRead<<s.op, b.set.Locals(), false
	shift, stripe := b.pieceShift, uint64(0)
	b.placed = s.layout.Ports != 0
	if s.layout.Shift > 0 {
		shift, stripe = uint(s.layout.Shift), rails.StripeBit
	}
	s.each(func(request, offset int, local []byte) {
		r := &s.work.requests[request]
		for at := r.Offset + uint64(offset); len(local) > 0 && refusal == nil; {
			size := uint64(1) << shift
			within := at & (size - 1)
			n := int(min(uint64(len(local)), size-within))
			if g := b.grant(wantedGrant{r.Key, at>>shift | stripe}); g != nil {
				b.flush = b.flush || g.Flush && s.op == device.Write
				if err := checkGrant(g, r, need); err != nil {
					refusal = refused(s.work.requests, request, err)
				} else if g.Bounce {
					bounces = true
				} else if !b.add(&locals, s.op, local[:n], g.Addr+within, g.Key) {
					missing = lacksStage
				}
			}
			at, local = at+uint64(n), local[n:]
		}
	})
	locals.Done()
	b.invalid = b.invalid[:0]
	switch {
	case refusal != nil:
		return lacksNothing, refusal
	case len(b.wanted) > 0:
		return lacksGrants, nil
	case bounces:
		return lacksBounce, nil
	case missing == lacksNothing && s.op == device.Write:
		return lacksNothing, b.fillStage()
	}
	return missing, nil
}

func (b *chainBuilder) begin(s *slice) {
	clear(b.copies)
	b.requests, b.copies, b.wanted, b.direct, b.stagedBytes, b.bounce = b.requests[:0], b.copies[:0], b.wanted[:0], false, 0, nil
	b.gpu, b.flush = s.gpu, false
	if b.stage != nil && b.stage.For != s.gpu {
		b.rail.Put(b.stage)
		b.stage = nil
	}
}

// buildPacked is like build, for a slice whose parts are stored back to back in a bounce buffer.
func (b *chainBuilder) buildPacked(s *slice, to *bounceBuffer) (missing lack, refusal error) {
	b.begin(s)
	at, locals := to.addr, b.set.Locals()
	s.each(func(_, _ int, local []byte) {
		if !b.add(&locals, s.op, local, at, to.key) {
			missing = lacksStage
		}
		at += uint64(len(local))
	})
	locals.Done()
	b.bounce = to
	if missing == lacksNothing && s.op == device.Write {
		return lacksNothing, b.fillStage()
	}
	return missing, nil
}

// checkGrant checks the whole request against a grant, so that it is refused as a whole, as the target's session would refuse it.
func checkGrant(g *rails.Grant, r *device.Request, need device.Access) error {
	if g.Size == 0 {
		return device.ErrKey
	}
	return region.Check(g.Size, g.Access, r.Offset, uint64(len(r.Local)), need)
}

// grant returns the cached grant for a piece. If there is none, it adds the piece to b.wanted and returns nil.
func (b *chainBuilder) grant(w wantedGrant) *rails.Grant {
	recent := &b.recent[(w.key.ID+w.index*37)%uint64(len(b.recent))]
	if recent.wantedGrant == w && recent.Size > 0 {
		return &recent.Grant
	}
	if g, ok := b.grants[pieceID{w.key.ID, w.index}]; ok && g.secret == w.key.Secret {
		recent.wantedGrant, recent.Grant = w, g.Grant
		return &recent.Grant
	}
	if slices.Contains(b.invalid, w) {
		recent.Grant = rails.Grant{}
		return &recent.Grant
	}
	if !slices.Contains(b.wanted, w) {
		b.wanted = append(b.wanted, w)
	}
	return nil
}

// add appends the requests for local memory whose remote side lies in one piece. It reports false if it needs a staging buffer.
func (b *chainBuilder) add(locals *rails.Locals, op device.Op, local []byte, remote, key uint64) bool {
	for len(local) > 0 {
		r, n := rdma.Request{Remote: remote, RemoteKey: key}, len(local)
		if op == device.Write && n <= b.inlineBytes && b.gpu == nil {
			r.Local, r.Inline = cma.Addr(local), true
		} else {
			r.Local, r.LocalKey, n = locals.Find(b.rail, local, op == device.Read)
			b.direct = b.direct || n > 0
		}
		if n == 0 {
			if b.stage == nil {
				b.stage = b.rail.Spare(b.gpu)
				if b.stage == nil {
					return false
				}
			}
			r.Local, r.LocalKey, n = b.stage.Addr+uint64(b.stagedBytes), b.stage.LocalKey, len(local)
			b.copies, b.stagedBytes = append(b.copies, local), b.stagedBytes+n
		}
		r.Length = uint32(n)
		b.push(r)
		remote, local = remote+uint64(n), local[n:]
	}
	return true
}

// push appends a request, or merges it into the last one if they are contiguous both locally and remotely. Merging matters because a queue
// pair allows only a few outstanding reads.
func (b *chainBuilder) push(r rdma.Request) {
	if n := len(b.requests); n > 0 && !r.Inline {
		last := &b.requests[n-1]
		if size := uint64(last.Length); last.Remote+size == r.Remote && last.Local+size == r.Local && !last.Inline &&
			last.RemoteKey == r.RemoteKey && last.LocalKey == r.LocalKey && last.Length+r.Length <= maxSliceBytes {
			last.Length += r.Length
			return
		}
	}
	b.requests = append(b.requests, r)
}

func (b *chainBuilder) fillStage() error {
	at := 0
	for _, from := range b.copies {
		b.copier.Copy(b.gpu, b.stage.Bytes[at:], from)
		at += len(from)
	}
	return b.copier.Wait()
}

func (b *chainBuilder) appendGrantRequest(e *codec.Encoder) {
	if b.hasLayouts && !b.placed {
		e.U8(controlLocate)
	} else {
		e.U8(controlGrant)
	}
	for _, w := range b.wanted {
		e.U64(w.key.ID)
		e.U64(w.key.Secret)
		e.U64(w.index)
	}
}

// takeGrants parses the answer to appendGrantRequest, and caches the grants.
func (b *chainBuilder) takeGrants(d *codec.Decoder) error {
	b.moved = b.moved[:0]
	for _, w := range b.wanted {
		switch g := parseGrant(d); {
		case g.Size == 0:
			b.invalid = append(b.invalid, w)
		case g.Layout.Ports != 0:
			b.moved, d.Bad = append(b.moved, keyLayout{w.key, g.Layout}), d.Bad || b.placed
		default:
			b.grants[pieceID{w.key.ID, w.index}] = grant{w.key.Secret, g}
		}
	}
	if !d.Complete() {
		return errControl
	}
	return nil
}
