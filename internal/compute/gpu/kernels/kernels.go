// Package kernels launches the GPU counterparts of package vec: reduction in the fixed tree order, the movement of rows with the
// FP8 cast, and the weighted sum. They give the same bits as vec. It also has the kernels of package lanes.
// scripts/ptx.py generates the PTX files from the CUDA files.
package kernels

import (
	_ "embed"
	"sync"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
)

var (
	//go:embed reduce.ptx
	reducePTX string
	//go:embed rows.ptx
	rowsPTX string
)

const (
	blockThreads = 256
	// blocksPerProcessor limits a reduction's thread blocks per streaming multiprocessor. Its kernel loops over any remaining work.
	blocksPerProcessor = 8
)

// format says how a kernel reads or writes an element. It mirrors Format in elements.cuh.
type format uint32

const (
	unsigned   format = iota
	signed            // sign-extended
	truth             // a bool, normalized to 0 or 1
	topAligned        // shifted to the top of a word, where all floating-point types compare in the same way
	float             // f32 or f64; NaN is made canonical
	bf16
	f16
	e4m3
	e5m2
)

// floatFormats maps each floating-point type to its format.
var floatFormats = [...]format{dtype.F32: float, dtype.F64: float, dtype.BF16: bf16, dtype.F16: f16, dtype.F8E4M3: e4m3, dtype.F8E5M2: e5m2}

// functions holds the loaded kernels of one context. It is immutable.
type functions struct {
	reduce32, reduce64, sumBF16, sumF32, moveRows, copyRows, weightedSum gpu.Function
}

var loaded sync.Map // maps each *gpu.Device to its *functions

// Load loads the kernels into a context, unless they are there already. Loading waits for all work on the GPU, so it belongs where a
// group, a buffer or a region is set up.
func Load(d *gpu.Device) error {
	_, err := load(d)
	return err
}

// Loaded reports whether Load has succeeded for a context.
func Loaded(d *gpu.Device) bool {
	_, ok := loaded.Load(d)
	return ok
}

func load(d *gpu.Device) (_ *functions, err error) {
	if all, ok := loaded.Load(d); ok {
		return all.(*functions), nil
	}
	all := new(functions)
	for ptx, module := range map[*string]map[string]*gpu.Function{
		&reducePTX: {"reduce32": &all.reduce32, "reduce64": &all.reduce64, "sum_bf16": &all.sumBF16, "sum_f32": &all.sumF32},
		&rowsPTX:   {"move_rows": &all.moveRows, "copy_rows": &all.copyRows, "weighted_sum": &all.weightedSum},
	} {
		for name, f := range module {
			if *f, err = d.Function(ptx, "serry_"+name); err != nil {
				return nil, err
			}
		}
	}
	loaded.Store(d, all)
	return all, nil
}

// Launcher adds kernels to a batch. It is for one goroutine at a time, and allocates nothing in a steady state.
type Launcher struct {
	batch  *gpu.Batch
	blocks int

	*functions

	reduce reduceParams
	move   moveParams
	sum    sumParams
	lists  lists
}

// New calls Load for the batch's context, and returns a Launcher. pool provides the memory for index lists.
func New(batch *gpu.Batch, pool *gpu.Pool) (*Launcher, error) {
	d := batch.Stream().Device()
	all, err := load(d)
	if err != nil {
		return nil, err
	}
	return &Launcher{batch: batch, blocks: blocksPerProcessor * max(d.Processors, 1), functions: all, lists: lists{device: d, pool: pool}}, nil
}

// Close frees the memory of the lists. The stream must be idle.
func (l *Launcher) Close() { l.lists.free() }

func (l *Launcher) launch(f gpu.Function, blocks int, params []byte) error {
	if blocks == 0 {
		return nil
	}
	return l.batch.Launch(f, min(blocks, l.blocks), 1, blockThreads, params)
}

func divideUp(n, by int) int { return (n + by - 1) / by }
