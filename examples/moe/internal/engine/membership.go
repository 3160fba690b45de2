package engine

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sched"
	"github.com/serry-project/serry/pg"
)

// membership gives a rank its first scheduler state, and admits replacements between steps.
type membership struct {
	world       *pg.World
	model       *llm.Model
	cfg         *Config
	fingerprint [sha256.Size]byte // a hash of the weights' digest and cfg, which must be equal on all ranks
	joining     bool              // this process is a replacement that has just joined, which counts as its first Boundary
}

func newMembership(w *pg.World, m *llm.Model, cfg *Config) (*membership, error) {
	if l := cfg.Limits; l.Rows < 1 || l.PrefillRows < 1 || l.PageTokens < 1 || l.KVPages < 0 {
		return nil, fmt.Errorf("invalid limits %+v: rows and the page size must be at least 1", l)
	}
	for i := range cfg.Requests {
		if err := cfg.Requests[i].Check(m.Vocab, m.Context); err != nil {
			return nil, fmt.Errorf("request %d: %w", i, err)
		}
		if !cfg.Limits.Fits(&cfg.Requests[i]) {
			return nil, fmt.Errorf("request %d does not fit in the KV memory limit", i)
		}
	}
	b, err := json.Marshal(cfg)
	if err != nil {
		return nil, err
	}
	return &membership{w, m, cfg, sha256.Sum256(append(b, m.Digest[:]...)), w.Joined().Replacement}, nil
}

// initialState returns the scheduler state to start from. A replacement decodes the state that the members attached. The initial ranks
// compare their fingerprints, and queue Config.Requests.
func (mem *membership) initialState(ctx context.Context) (*sched.State, error) {
	w, mine := mem.world, mem.fingerprint[:]
	if mem.joining {
		state, same := bytes.CutPrefix(w.Joined().Attach, mine)
		if !same {
			return nil, errors.New("the members serve something else than this process: other weights or another configuration")
		}
		return sched.Decode(state, mem.model.Vocab, mem.model.Context)
	}
	all := make([]byte, len(mine)*w.Size())
	res, err := w.AllGather(ctx, pg.U8(all), pg.U8(mine), nil)
	if err != nil {
		return nil, err
	}
	s := &sched.State{Active: res.Active.Slots(), Keep: mem.cfg.Keep}
	for _, r := range s.Active {
		if !bytes.HasPrefix(all[r*len(mine):], mine) {
			return nil, fmt.Errorf("rank %d serves something else than rank %d: other weights or another configuration", r, w.Rank())
		}
	}
	for _, spec := range mem.cfg.Requests {
		s.Add(spec)
	}
	return s, nil
}

// boundary admits waiting replacements and records them in s. If no step has yet noticed the deaths of the processes that they replace,
// orphans lists the requests of those processes.
func (mem *membership) boundary(ctx context.Context, s *sched.State) (joined bool, orphans []sched.Orphans, err error) {
	w, isNew := mem.world, byte(1)
	if !mem.joining {
		p, err := w.Boundary(ctx, func() []byte { return s.Encode(slices.Clone(mem.fingerprint[:])) })
		if err != nil || len(p.Joined) == 0 {
			return false, nil, err
		}
		isNew = 0
	}
	mem.joining = false
	all := make([]byte, w.Size())
	res, err := w.AllGather(ctx, pg.U8(all), pg.U8([]byte{isNew}), nil)
	if err != nil {
		return false, nil, err
	}
	newcomers := slices.DeleteFunc(res.Active.Slots(), func(r int) bool { return all[r] == 0 })
	return true, s.SetActive(res.Active.Slots(), newcomers), nil
}
