package safetensors

import (
	"encoding/binary"
	"fmt"
	"math"
)

// These are functions and not methods of Tensors, because package model exports that type through an alias, and methods would become public
// API.

// Floats lists the floating-point dtypes.
var Floats = []string{"F16", "BF16", "F32"}

// ValueBytes returns the size of one value of a dtype.
func ValueBytes(dtype string) int { return int(dtypeSize[dtype]) }

// ReadAt fills dst from byte offset off of the tensor's data.
func ReadAt(t *Tensors, info TensorInfo, dst []byte, off int64) error {
	if size := info.end - info.begin; off < 0 || off+int64(len(dst)) > size {
		return fmt.Errorf("%s: tensor %q has %d bytes, cannot read %d at offset %d", t.name, info.Name, size, len(dst), off)
	}
	if err := readAt(t.r, dst, t.data+info.begin+off); err != nil {
		return fmt.Errorf("%s: reading tensor %q: %w (was the file truncated or replaced?)", t.name, info.Name, err)
	}
	return nil
}

// Widen converts len(dst) values of a dtype in Floats to float32, without rounding.
func Widen(dst []float32, raw []byte, dtype string) {
	switch dtype {
	case "F16":
		for i := range dst {
			dst[i] = half(binary.LittleEndian.Uint16(raw[2*i:]))
		}
	case "BF16":
		for i := range dst {
			dst[i] = math.Float32frombits(uint32(binary.LittleEndian.Uint16(raw[2*i:])) << 16)
		}
	default:
		for i := range dst {
			dst[i] = math.Float32frombits(binary.LittleEndian.Uint32(raw[4*i:]))
		}
	}
}
