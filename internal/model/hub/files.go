package hub

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// The files of a model that are needed. The weights are either weightsFile or the shards that indexFile lists.
const (
	configFile    = "config.json"
	tokenizerFile = "tokenizer.json"
	weightsFile   = "model.safetensors"
	indexFile     = "model.safetensors.index.json"
)

var optionalFiles = []string{"tokenizer_config.json", "generation_config.json", "chat_template.jinja"}

// readShards returns the files that the index in dir lists.
func readShards(dir string) ([]string, error) {
	path := filepath.Join(dir, indexFile)
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	shards, err := parseShards(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return shards, nil
}

func parseShards(text []byte) ([]string, error) {
	var index struct {
		WeightMap map[string]string `json:"weight_map"`
	}
	if err := json.Unmarshal(text, &index); err != nil {
		return nil, err
	}
	shards := slices.Compact(slices.Sorted(maps.Values(index.WeightMap)))
	if len(shards) == 0 {
		return nil, errors.New("weight_map is empty")
	}
	for _, name := range shards {
		if !fs.ValidPath(name) || !strings.HasSuffix(name, ".safetensors") {
			return nil, fmt.Errorf("shard %q is not a .safetensors file inside the model folder", name)
		}
	}
	return shards, nil
}

// checkFile returns an error if a file is missing or truncated. It needs no network, and does not read the weights.
func checkFile(path string) error {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s is missing", path)
	} else if err != nil {
		return err
	}
	defer f.Close()
	intact := true
	switch filepath.Ext(path) {
	case ".json":
		text, err := io.ReadAll(f)
		intact = err == nil && json.Valid(text)
	case ".safetensors":
		info, err := f.Stat()
		intact = err == nil && hasAllTensors(f, info.Size())
	}
	if !intact {
		return fmt.Errorf("%s is truncated or damaged", path)
	}
	return nil
}

// hasAllTensors reports whether a safetensors file of the given size is as long as its header says.
func hasAllTensors(r io.Reader, size int64) bool {
	const maxHeader = 100 << 20 // the format's limit
	var headerBytes int64
	if binary.Read(r, binary.LittleEndian, &headerBytes) != nil || headerBytes < 0 || headerBytes > maxHeader {
		return false
	}
	var header map[string]struct {
		Offsets [2]int64 `json:"data_offsets"`
	}
	if json.NewDecoder(io.LimitReader(r, headerBytes)).Decode(&header) != nil {
		return false
	}
	var end int64
	for _, tensor := range header {
		end = max(end, tensor.Offsets[1])
	}
	return end <= size-8-headerBytes
}
