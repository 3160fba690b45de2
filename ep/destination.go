package ep

import (
	"errors"
	"fmt"
)

// Destination is the caller's GPU memory for the rows that a step receives. It needs Config.GPU and the layout Padded, and no extra tensors.
// The zero value lets the Buffer provide the memory.
//
// The step writes to it after the work that is on the caller's stream at dispatch. It must stay valid until Recv has returned, or the
// handle is released.
type Destination struct {
	// X has a block of Config.BlockRows rows for each expert of this rank, as Handle.XTensor does. It may have further blocks, so that
	// it can outlast a change of the placement.
	X []byte
	// Scales has as many rows as X with Config.FP8, and is nil otherwise.
	Scales []float32
	// ColumnMajor stores the scales of each block column by column, as DeepGEMM wants them.
	ColumnMajor bool
	// Counts receives the number of rows in each block of X.
	Counts []int32
}

func (d *Destination) given() bool { return d.X != nil || d.Scales != nil || d.Counts != nil }

// check returns an error unless the Destination is the zero value, or fits the Buffer.
func (d *Destination) check(b *Buffer) error {
	if !d.given() {
		return nil
	}
	f, rows := &b.format, len(d.Counts)*b.cfg.blockRows(b.size)
	switch {
	case !b.cfg.GPU || b.cfg.Layout != Padded || b.tokenBytes != f[tensorX]+f[tensorScales]:
		return errors.New("ep: a Destination needs Config.GPU and the layout Padded, and cannot take extra tensors")
	case len(d.Counts) < len(b.residents):
		return fmt.Errorf("ep: the destination has blocks for %d experts, but this rank holds %d", len(d.Counts), len(b.residents))
	case len(d.X) != rows*f[tensorX] || 4*len(d.Scales) != rows*f[tensorScales]:
		return fmt.Errorf("ep: the destination has %d bytes and %d scales, but its %d rows need %d and %d", len(d.X), len(d.Scales), rows,
			rows*f[tensorX], rows*f[tensorScales]/4)
	}
	return nil
}

// table returns the memory of the first rows.
func (d *Destination) table(f *format, rows int) table {
	return table{tensorX: d.X[:rows*f[tensorX]], tensorScales: bytesOf(d.Scales)[:rows*f[tensorScales]]}
}
