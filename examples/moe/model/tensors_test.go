package model

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// fileWith returns a safetensors file with the header and n bytes of data.
func fileWith(header string, n int) []byte {
	out := binary.LittleEndian.AppendUint64(nil, uint64(len(header)))
	return append(append(out, header...), make([]byte, n)...)
}

var dtypeSize = map[string]int{"F16": 2, "BF16": 2, "F32": 4, "I32": 4}

// tiny describes the smallest model Load accepts; every weight is zero.
type tiny struct {
	config Config
	shapes map[string][]int
	dtype  map[string]string
	meta   map[string]string
}

func newTiny() *tiny {
	c := Config{Vocab: 256, Hidden: 8, Layers: 1, Heads: 1, Experts: 8, TopK: 2, FFN: 16, Context: 8, RopeBase: 10000, Eps: 1e-6}
	s := map[string][]int{"embed": {256, 8}, "norm": {8}, "head": {256, 8}}
	for _, n := range []string{"attn_norm", "ffn_norm", "q_norm", "k_norm"} {
		s["layers.0."+n] = []int{8}
	}
	for _, n := range []string{"wq", "wk", "wv", "wo", "router"} {
		s["layers.0."+n] = []int{8, 8}
	}
	for e := range 8 {
		s[fmt.Sprintf("layers.0.experts.%d.up", e)] = []int{16, 8}
		s[fmt.Sprintf("layers.0.experts.%d.down", e)] = []int{8, 16}
	}
	return &tiny{config: c, shapes: s, dtype: map[string]string{}, meta: map[string]string{}}
}

func (w *tiny) write(t *testing.T) string {
	header := map[string]any{}
	at := 0
	var names []string
	for n := range w.shapes {
		names = append(names, n)
	}
	sort.Strings(names)
	for _, n := range names {
		dtype := w.dtype[n]
		if dtype == "" {
			dtype = "BF16"
		}
		size := dtypeSize[dtype]
		for _, d := range w.shapes[n] {
			size *= d
		}
		header[n] = map[string]any{"dtype": dtype, "shape": w.shapes[n], "data_offsets": []int{at, at + size}}
		at += size
	}
	if w.meta != nil {
		if w.meta["config"] == "" {
			c, err := json.Marshal(w.config)
			require.NoError(t, err)
			w.meta["config"] = string(c)
		}
		header["__metadata__"] = w.meta
	}
	text, err := json.Marshal(header)
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "tiny.safetensors")
	require.NoError(t, os.WriteFile(path, fileWith(string(text), at), 0o600))
	return path
}

func TestLoadRefuses(t *testing.T) {
	m, err := Load(newTiny().write(t), nil)
	require.NoError(t, err)
	require.Equal(t, int64(8*2*8*16*4), m.ResidentExpertBytes())
	_, err = m.Greedy("ab", 20)
	require.NoError(t, err)

	for _, tc := range []struct {
		name string
		edit func(*tiny)
		want string
	}{
		{"no config", func(w *tiny) { w.meta = nil }, `the metadata have no "config": not a file written by examples/moe/train`},
		{"config not JSON", func(w *tiny) { w.meta["config"] = "8 layers" }, "the metadata's config 8 layers: "},
		{"config field", func(w *tiny) { w.meta["config"] = `{"width":8}` }, `unknown field "width"`},
		{"no layers", func(w *tiny) { w.config.Layers = 0 }, "the metadata's config: layers is 0, want a multiple of 1 up to 64"},
		{"odd width", func(w *tiny) { w.config.FFN = 14 }, "ffn is 14, want a multiple of 4 up to 16384"},
		{"heads", func(w *tiny) { w.config.Heads = 3 }, "hidden 8 over 3 heads: want a multiple of 4 for each head"},
		{"top_k", func(w *tiny) { w.config.TopK = 9 }, "top_k is 9, want at most the 8 experts"},
		{"eps", func(w *tiny) { w.config.Eps = 0 }, "rope_base 10000 and eps 0: want"},
		{"missing dense", func(w *tiny) { delete(w.shapes, "layers.0.wq") },
			`tensor "layers.0.wq" is missing: want F16 or BF16 or F32 of shape [8 8], the file has 27 other tensors`},
		{"missing expert", func(w *tiny) { delete(w.shapes, "layers.0.experts.3.down") },
			`tensor "layers.0.experts.3.down" is missing`},
		{"shape", func(w *tiny) { w.shapes["layers.0.experts.7.up"] = []int{8, 16} },
			`tensor "layers.0.experts.7.up" has shape [8 16], want [16 8]`},
		{"dtype", func(w *tiny) { w.dtype["head"] = "I32" }, `tensor "head" has dtype I32, want F16 or BF16 or F32`},
		{"foreign", func(w *tiny) { w.shapes["layers.1.wq"] = []int{8, 8} },
			`tensor "layers.1.wq" is no part of a model of 1 layers with 8 experts: not these weights`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			w := newTiny()
			tc.edit(w)
			path := w.write(t)
			_, err := Load(path, func(_, e int) bool { return e == 0 })
			require.ErrorContains(t, err, tc.want)
			require.True(t, strings.HasPrefix(err.Error(), path+": "), "%v should begin with the file", err)
		})
	}

	_, err = Load(filepath.Join(t.TempDir(), "none"), nil)
	require.ErrorIs(t, err, os.ErrNotExist)
	_, err = Load(t.TempDir(), nil)
	require.ErrorContains(t, err, "is not a regular file")
}

func TestLoadExpertsRefusesOtherWeights(t *testing.T) {
	path := newTiny().write(t)
	m, err := Load(path, func(int, int) bool { return false })
	require.NoError(t, err)
	require.Zero(t, m.ResidentExpertBytes())

	b, err := os.ReadFile(path)
	require.NoError(t, err)
	b[len(b)-1] ^= 1
	require.NoError(t, os.WriteFile(path, b, 0o600))
	all := func(int, int) bool { return true }
	require.ErrorContains(t, m.LoadExperts(all), "the weights changed since they were loaded")
	require.NoError(t, os.Remove(path))
	require.ErrorIs(t, m.LoadExperts(all), os.ErrNotExist)
}
