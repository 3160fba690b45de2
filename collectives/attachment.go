package collectives

import (
	"sort"

	"github.com/serry-project/serry/device"
)

// An exchange may attach a block of memory, which remote members then read. The block may have gaps whose pages are not committed, as in
// ep's padded layout. Registering the whole block for RDMA would commit them, so the frame describes only its runs, the committed ranges.
// Such a frame has flagSparse. The attachment's extent then has no key, and its offset field holds the number of runs. The runs follow it
// in ascending order, each encoded as:
//
//	0 offset in the block   8 extent
const (
	flagSparse = 1 << 7
	runBytes   = 8 + extentBytes
	maxRuns    = 4096
)

// describeAttached appends the description of the attached block to a frame's payload.
func (x *remote) describeAttached(c *common, o *Op, f *device.Frame, b, attached []byte) (_ []byte, err error) {
	runs, sparse := c.cfg.Arena.Registered.Committed(x.runs[:0], attached)
	x.runs = runs
	if !sparse || len(runs) > maxRuns {
		return x.exports.lend(c, o, b, attached, 1)
	}
	f.Flags |= flagSparse
	b = extent{offset: uint64(len(runs)), length: uint64(len(attached))}.append(b)
	for _, r := range runs {
		run := attached[r.From:r.To]
		b, err = x.exports.lend(c, o, le.AppendUint64(b, uint64(r.From)), run, 1)
		if err != nil {
			return nil, err
		}
	}
	return b, nil
}

// parseAttached reads what describeAttached has written, and returns the rest of b.
func (p *part) parseAttached(flags uint8, b []byte) (_ []byte, ok bool) {
	if len(b) < extentBytes {
		return nil, false
	}
	p.attached, b = parseExtent(b), b[extentBytes:]
	if flags&flagSparse == 0 {
		return b, true
	}
	if p.attached.offset > uint64(len(b)/runBytes) {
		return nil, false
	}
	n := int(p.attached.offset) * runBytes
	p.sparse, p.runs = true, append(p.runs, b[:n]...)
	return b[n:], true
}

// locate returns the extent of the n bytes at offset in the attached block. ok is false if the block does not contain them all.
func (p *part) locate(offset, n uint64) (_ extent, ok bool) {
	e := p.attached
	if p.sparse && n > 0 {
		i := sort.Search(len(p.runs)/runBytes, func(i int) bool { return le.Uint64(p.runs[i*runBytes:]) > offset })
		if i == 0 {
			return extent{}, false
		}
		run := p.runs[(i-1)*runBytes:]
		e, offset = parseExtent(run[8:]), offset-le.Uint64(run)
	}
	return extent{e.key, e.offset + offset, n}, offset <= e.length && n <= e.length-offset
}
