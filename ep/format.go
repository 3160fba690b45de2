package ep

import "github.com/serry-project/serry/internal/compute/vec"

// These are the tensors that travel with a token. One that the Config does not use has 0 bytes per row.
const (
	tensorX       = iota
	tensorScales  // the scales of FP8 rows
	tensorWeights // top-k weights, in the layout PerRank
	tensorExtra   // the first of the tensors in Config.Extra
	nTensors      = tensorExtra + MaxExtra
)

// format holds the number of bytes that one token takes in each tensor. A block of tokens stores the tensors one after the other.
type format [nTensors]int

func (c *Config) format() (f format) {
	if !c.CombineOnly {
		f[tensorX] = c.rowBytes()
	}
	if c.Encoding != 0 {
		f[tensorX] = c.Hidden
	}
	if c.FP8 {
		f[tensorX], f[tensorScales] = c.Hidden, 4*c.scales()
	}
	if c.Layout == PerRank {
		f[tensorWeights] = 4 * c.TopK
	}
	copy(f[tensorExtra:], c.Extra[:])
	return f
}

// scales is the number of FP8 scales of a row.
func (c *Config) scales() int { return (c.Hidden + vec.FP8Group - 1) / vec.FP8Group }

// rowBytes is the size of one token in all tensors.
func (f *format) rowBytes() (n int) {
	for _, size := range f {
		n += size
	}
	return n
}

// tensorAlign is the alignment of each tensor in a rank's own memory. In a part, the tensors follow each other without gaps.
const tensorAlign = 64

// offset returns where a tensor starts in a block with the given number of rows. For the index nTensors, it returns the size of the whole
// block.
func (f *format) offset(tensor, rows, align int) (at int) {
	for _, size := range f[:tensor] {
		if size > 0 {
			at += (size*rows + align - 1) &^ (align - 1)
		}
	}
	return at
}

// table holds the memory of each tensor for a set of rows.
type table [nTensors][]byte

// cut sets the table's tensors to their ranges in a block with the given number of rows.
func (t *table) cut(f *format, mem []byte, rows, align int) {
	for i, size := range f {
		t[i] = nil
		if size > 0 {
			n := size * rows
			t[i], mem = mem[:n:n], mem[min((n+align-1)&^(align-1), len(mem)):]
		}
	}
}
