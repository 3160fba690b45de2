package collectives

import (
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/blocks"
)

// stagingPoison finds callbacks of an exchange that use a staging buffer after their attempt has ended.
// Only the build with fault points uses it. It is owned by the driver.
type stagingPoison []returnedParts // by the index of the staging buffer

// returnedParts is what an ended attempt has left in its staging buffer.
type returnedParts struct {
	data     []byte
	loan     blocks.Loan // peers may read data until this has ended
	poisoned bool
}

// giveBack records that an attempt has ended.
func (p *stagingPoison) giveBack(c *common, o *Op) {
	if o.Kind != Exchange || o.published == 0 || o.spilled != nil {
		return
	}
	if *p == nil {
		*p = make(stagingPoison, len(c.own.staging))
	}
	(*p)[o.stagingIndex] = returnedParts{data: c.stagingOf(c.own, o).data[:o.h.length], loan: o.loan()}
}

// sweep poisons the parts that no peer reads any more.
func (p stagingPoison) sweep(c *common) {
	for i := range p {
		parts := &p[i]
		if parts.data != nil && !parts.poisoned && (readers{c}).EndLoan(&parts.loan) {
			faultpoint.Poison(parts.data)
			parts.poisoned = true
		}
	}
}

// take checks the staging buffer in which an operation is about to publish.
func (p stagingPoison) take(c *common, o *Op) {
	if p == nil {
		return
	}
	p.sweep(c)
	if parts := p[o.stagingIndex]; parts.poisoned {
		faultpoint.CheckPoison(parts.data, "a staging buffer")
	}
	p[o.stagingIndex] = returnedParts{}
}
