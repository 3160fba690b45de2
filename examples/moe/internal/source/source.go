// Package source finds the model that a command line names, and reads its config and tokenizer.
package source

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/internal/model/hub"
	"github.com/serry-project/serry/internal/model/tokenizer"
)

// Model is a model whose files are on this host. Its weights are not loaded.
type Model struct {
	llm.Config
	Path      string // for llm.Load
	Tokenizer *tokenizer.Tokenizer
	Start     []int32 // tokens that precede every prompt, and that the tokenizer does not add
}

// Open finds a model by its Hugging Face name, its folder, the byte model's file, or "embedded". It downloads a named model that is not in
// the Hugging Face cache, and writes the download's progress to progress.
func Open(ctx context.Context, name string, progress io.Writer) (*Model, error) {
	if info, err := os.Stat(name); err == nil && info.Mode().IsRegular() || strings.HasSuffix(name, ".safetensors") || name == llm.Embedded {
		return Local(name)
	}
	dir, err := hub.Resolve(ctx, name, progress, llm.CheckConfig)
	if err != nil {
		return nil, err
	}
	return Local(dir)
}

// Local is Open for a folder, the byte model's file, or "embedded".
func Local(path string) (m *Model, err error) {
	m = &Model{Path: path}
	if m.Config, err = llm.ReadConfig(path); err != nil {
		return nil, err
	}
	if m.Architecture == llm.ByteModel {
		m.Tokenizer, m.Start = tokenizer.Bytes(), []int32{0}
	} else if m.Tokenizer, err = tokenizer.Load(path); err != nil {
		return nil, err
	}
	if n := m.Tokenizer.Vocab(); n > m.Vocab {
		return nil, fmt.Errorf("%s: the tokenizer has %d tokens but the model has %d; they belong to different models", path, n, m.Vocab)
	}
	return m, nil
}

// WeightBytes returns the memory that the weights take on all ranks together.
func (m *Model) WeightBytes(ranks, replicas int) int64 {
	return int64(ranks)*m.DenseBytes() + int64(min(replicas, ranks)*m.Layers*m.Experts)*m.ExpertBytes()
}
