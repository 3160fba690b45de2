package safetensors

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
)

const (
	singleName = "model.safetensors"
	indexName  = "model.safetensors.index.json"
	maxJSON    = 16 << 20 // the size limit of an index or a config file, in bytes
)

// Checkpoint holds the open safetensors files of one model, and finds the file of each tensor.
type Checkpoint struct {
	path    string // the single file, or the index
	files   map[string]*Tensors
	closers []io.Closer
}

// Single returns the checkpoint that consists of t. Its Close does not close t's file.
func Single(t *Tensors) *Checkpoint {
	c := &Checkpoint{path: t.name, files: map[string]*Tensors{}}
	for name := range t.infos {
		c.files[name] = t
	}
	return c
}

// OpenFolder opens model.safetensors in a Hugging Face folder or, without it, the shards that
// model.safetensors.index.json lists. It checks the header and the length of every file.
func OpenFolder(dir string) (*Checkpoint, error) {
	t, f, err := OpenTensors(filepath.Join(dir, singleName))
	if err == nil {
		c := Single(t)
		c.closers = []io.Closer{f}
		return c, nil
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w; download the file again", err)
	}
	c := &Checkpoint{path: filepath.Join(dir, indexName), files: map[string]*Tensors{}}
	text, err := ReadJSON(c.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s has neither %s nor %s; download the model's safetensors weights: %w", dir, singleName, indexName, fs.ErrNotExist)
	} else if err != nil {
		return nil, err
	}
	shardOf, err := parseIndex(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", c.path, err)
	}
	if err := c.openShards(dir, shardOf); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

func (c *Checkpoint) openShards(dir string, shardOf map[string]string) error {
	shards := map[string]*Tensors{}
	for _, name := range slices.Sorted(maps.Keys(shardOf)) {
		shard := shardOf[name]
		if shards[shard] == nil {
			t, f, err := OpenTensors(filepath.Join(dir, shard))
			if err != nil {
				return fmt.Errorf("shard %s: %w; download the file again", shard, err)
			}
			shards[shard], c.closers = t, append(c.closers, f)
		}
		if _, ok := shards[shard].infos[name]; !ok {
			return fmt.Errorf("%s lists tensor %q in %s, which does not have it; the files may be from different revisions", c.path, name, shard)
		}
		c.files[name] = shards[shard]
	}
	return nil
}

// parseIndex returns the shard file of every tensor.
func parseIndex(text []byte) (map[string]string, error) {
	var index struct {
		WeightMap map[string]string `json:"weight_map"`
	}
	if err := json.Unmarshal(text, &index); err != nil {
		return nil, fmt.Errorf("not a valid shard index: %w", err)
	}
	if len(index.WeightMap) == 0 {
		return nil, errors.New(`not a valid shard index: "weight_map" is missing or empty`)
	}
	for name, shard := range index.WeightMap {
		if !filepath.IsLocal(shard) {
			return nil, fmt.Errorf("tensor %q is listed in %q, which is outside the model's folder", name, shard)
		}
	}
	return index.WeightMap, nil
}

// ReadJSON returns the text of one of a model's JSON files, without a byte order mark. It returns an error unless path is a regular file of
// at most 16 MiB.
func ReadJSON(path string) ([]byte, error) {
	st, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !st.Mode().IsRegular() || st.Size() > maxJSON {
		return nil, fmt.Errorf("%s: want a regular file of at most %d MiB", path, maxJSON>>20)
	}
	text, err := os.ReadFile(path)
	if len(text) >= 3 && string(text[:3]) == "\ufeff" {
		text = text[3:]
	}
	return text, err
}

// Close closes the files.
func (c *Checkpoint) Close() {
	for _, f := range c.closers {
		f.Close()
	}
}

// Path returns the path of the single file or of the index.
func (c *Checkpoint) Path() string { return c.path }

// Names returns the names of all tensors, sorted.
func (c *Checkpoint) Names() []string { return slices.Sorted(maps.Keys(c.files)) }

// Find returns the file and the description of a floating-point tensor of the wanted shape.
func (c *Checkpoint) Find(name string, shape ...int) (*Tensors, TensorInfo, error) {
	t := c.files[name]
	if t == nil {
		return nil, TensorInfo{}, fmt.Errorf("%s: tensor %q is missing: want F16 or BF16 or F32 of shape %v, the file has %d other tensors",
			c.path, name, shape, len(c.files))
	}
	info, err := Check(t, name, Floats, shape...)
	return t, info, err
}

// Fingerprint hashes every tensor's name, dtype and shape, and 4 KiB each from the start, the middle and the end of its
// data. It tells different models and revisions apart, however they are sharded. It does not detect every changed byte.
func (c *Checkpoint) Fingerprint() (sum [sha256.Size]byte, err error) {
	h, buf := sha256.New(), make([]byte, 4096)
	for _, name := range c.Names() {
		t := c.files[name]
		info := t.infos[name]
		fmt.Fprintf(h, "%q %s %v", name, info.DType, info.Shape)
		size := info.end - info.begin
		n := min(size, int64(len(buf)))
		for _, off := range []int64{0, (size - n) / 2, size - n} {
			if err := ReadAt(t, info, buf[:n], off); err != nil {
				return sum, err
			}
			h.Write(buf[:n])
		}
	}
	h.Sum(sum[:0])
	return sum, nil
}
