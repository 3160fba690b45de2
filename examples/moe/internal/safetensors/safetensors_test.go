package safetensors

import (
	"bytes"
	"encoding/binary"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

// fileWith returns a safetensors file with the header and n bytes of data.
func fileWith(header string, n int) []byte {
	out := binary.LittleEndian.AppendUint64(nil, uint64(len(header)))
	return append(append(out, header...), make([]byte, n)...)
}

func openBytes(b []byte) (*Tensors, error) {
	return NewTensors("w.safetensors", bytes.NewReader(b), int64(len(b)))
}

func TestTensorsRefuses(t *testing.T) {
	one := `{"a":{"dtype":"F16","shape":[2,3],"data_offsets":[0,12]}}`
	good := fileWith(one, 12)
	_, err := openBytes(good)
	require.NoError(t, err)

	huge := binary.LittleEndian.AppendUint64(nil, 1<<40)
	for _, tc := range []struct {
		name string
		file []byte
		want string
	}{
		{"empty", nil, "the header length wants 8 bytes, the file has 0"},
		{"over-long header", append(huge, good...), "the header claims 1099511627776 bytes, at most 1048576 are accepted"},
		{"cut header", good[:20], "the header claims 57 bytes, the file has 12 after the length: it is truncated"},
		{"cut data", good[:len(good)-1], `tensor "a": its data ends at 12, the data section has 11 bytes: the file is truncated`},
		{"data without tensor", fileWith(one, 13), "the tensors end at 12, the data section has 13 bytes: 1 bytes belong to no tensor"},
		{"another format", []byte("GGUF\x00\x00\x00\x00tensors"), "the header claims 1179993927 bytes"},
		{"not an object", fileWith(`[1]`, 0), "the header is not a JSON object"},
		{"broken JSON", fileWith(`{"a":{]`, 0), "the header is not valid JSON"},
		{"unended JSON", fileWith(`{`, 0), "the header is not valid JSON"},
		{"after the object", fileWith(`{} x`, 0), "the header has 2 bytes after its JSON object"},
		{"twice", fileWith(`{"a":{"dtype":"U8","shape":[0],"data_offsets":[0,0]},"a":{}}`, 0), `the header names tensor "a" twice`},
		{"foreign field", fileWith(`{"a":{"dtype":"U8","shape":[0],"data_offsets":[0,0],"q":1}}`, 0), `tensor "a": json: unknown field "q"`},
		{"no shape", fileWith(`{"a":{"dtype":"U8","data_offsets":[0,0]}}`, 0), `tensor "a": wants dtype, shape and data_offsets, one is missing`},
		{"dtype", fileWith(`{"a":{"dtype":"Q4","shape":[0],"data_offsets":[0,0]}}`, 0), `tensor "a": dtype "Q4" is not one of F16, BF16, F32, U8, I32`},
		{"rank", fileWith(`{"a":{"dtype":"U8","shape":[1,1,1,1,1,1,1,1,1],"data_offsets":[0,1]}}`, 1), `tensor "a": 9 dimensions, at most 8`},
		{"negative", fileWith(`{"a":{"dtype":"U8","shape":[-1],"data_offsets":[0,1]}}`, 1), `tensor "a": shape [-1] is negative or too large`},
		{"overflow", fileWith(`{"a":{"dtype":"F32","shape":[4294967296,4294967296],"data_offsets":[0,0]}}`, 0), `tensor "a": shape [4294967296 4294967296] is negative or too large`},
		{"no range", fileWith(`{"a":{"dtype":"U8","shape":[1],"data_offsets":[1,0]}}`, 1), `tensor "a": data_offsets [1, 0] are not a range`},
		{"size", fileWith(`{"a":{"dtype":"F32","shape":[2],"data_offsets":[0,4]}}`, 4), `tensor "a": F32 of shape [2] wants 8 bytes, data_offsets give 4`},
		{"overlap", fileWith(`{"a":{"dtype":"U8","shape":[4],"data_offsets":[0,4]},"b":{"dtype":"U8","shape":[4],"data_offsets":[2,6]}}`, 6),
			`tensor "b": its data at 2 overlaps tensor "a", which ends at 4`},
		{"gap", fileWith(`{"a":{"dtype":"U8","shape":[1],"data_offsets":[0,1]},"b":{"dtype":"U8","shape":[1],"data_offsets":[2,3]}}`, 3),
			`tensor "b": its data at 2 leaves a gap after tensor "a", which ends at 1`},
		{"metadata", fileWith(`{"__metadata__":{"a":1}}`, 0), "__metadata__ must map strings to strings"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := openBytes(tc.file)
			require.ErrorContains(t, err, tc.want)
			require.ErrorContains(t, err, "w.safetensors: ")
		})
	}
}

func TestTensorsValues(t *testing.T) {
	header := `{"h":{"dtype":"F16","shape":[2],"data_offsets":[0,4]},"b":{"dtype":"BF16","shape":[1],"data_offsets":[4,6]},` +
		`"e":{"dtype":"F32","shape":[3,0],"data_offsets":[6,6]},"i":{"dtype":"I32","shape":[],"data_offsets":[6,10]},"__metadata__":{"k":"v"}}  `
	f := fileWith(header, 0)
	f = append(f, 0x00, 0x3c, 0x01, 0x80, 0xc0, 0xbf, 0xfe, 0xff, 0xff, 0xff)
	w, err := openBytes(f)
	require.NoError(t, err)
	require.Equal(t, []string{"b", "e", "h", "i"}, w.Names())
	require.Equal(t, "v", w.Metadata["k"])

	h, err := w.Float32("h", -1)
	require.NoError(t, err)
	require.Equal(t, []float32{1, -1.0 / (1 << 24)}, h)
	b, err := w.Float32("b", 1)
	require.NoError(t, err)
	require.Equal(t, []float32{-1.5}, b)
	i, err := w.Int32("i")
	require.NoError(t, err)
	require.Equal(t, []int32{-2}, i)

	_, err = w.Float32("x", 1)
	require.EqualError(t, err, `w.safetensors: tensor "x" is missing: want F16 or BF16 or F32 of shape [1], the file has 4 other tensors`)
	_, err = w.Float32("h", 3)
	require.EqualError(t, err, `w.safetensors: tensor "h" has shape [2], want [3]`)
	_, err = w.Bytes("h", 2)
	require.EqualError(t, err, `w.safetensors: tensor "h" has dtype F16, want U8`)

	f[len(f)-9] = 0x7c // h[0] becomes an infinity
	w, err = openBytes(f)
	require.NoError(t, err)
	_, err = w.Float32("h", 2)
	require.EqualError(t, err, `w.safetensors: tensor "h" holds +Inf at index 0, want finite values`)
}

func TestHalf(t *testing.T) {
	for h := range 1 << 16 {
		sign, exp, frac := 1-2*float64(h>>15), h>>10&31, float64(h&1023)
		want := sign * math.Ldexp(1+frac/1024, exp-15)
		switch {
		case exp == 0:
			want = sign * math.Ldexp(frac, -24)
		case exp == 31 && frac == 0:
			want = math.Inf(int(sign))
		case exp == 31:
			require.True(t, math.IsNaN(float64(half(uint16(h)))))
			continue
		}
		got := float64(half(uint16(h)))
		if got != want || math.Signbit(got) != (h>>15 == 1) {
			require.FailNowf(t, "half", "%#x: want %v, got %v", h, want, got)
		}
	}
}

func FuzzTensors(f *testing.F) {
	f.Add(fileWith(`{"a":{"dtype":"F16","shape":[2,3],"data_offsets":[0,12]},"__metadata__":{"k":"v"}}`, 12))
	f.Add(fileWith(`{"a":{"dtype":"U8","shape":[4],"data_offsets":[0,4]},"b":{"dtype":"I32","shape":[1],"data_offsets":[4,8]}}`, 8))
	f.Add(fileWith(`{`, 1))
	f.Add([]byte("short"))
	f.Fuzz(func(t *testing.T, b []byte) {
		w, err := openBytes(b)
		if err != nil {
			require.Contains(t, err.Error(), "w.safetensors")
			return
		}
		sum := 0
		for _, n := range w.Names() {
			i, ok := w.Info(n)
			require.True(t, ok)
			sum += i.Elements() * int(dtypeSize[i.DType])
			switch i.DType {
			case "U8":
				v, err := w.Bytes(n, i.Shape...)
				require.NoError(t, err)
				require.Len(t, v, i.Elements())
			case "I32":
				v, err := w.Int32(n, i.Shape...)
				require.NoError(t, err)
				require.Len(t, v, i.Elements())
			default:
				v, err := w.Float32(n, i.Shape...)
				if err == nil {
					require.Len(t, v, i.Elements())
				}
			}
		}
		require.LessOrEqual(t, sum, len(b)-8)
	})
}
