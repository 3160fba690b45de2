package witness

import (
	"bytes"
	"context"
	"errors"
	"sync"
)

// Memory holds the registers of any number of worlds in this process. It is only for tests, because a real witness must survive the loss of
// either half of a world.
type Memory struct {
	mu   sync.Mutex
	down error
	held map[string][]byte
}

// NewMemory returns a Memory without registers.
func NewMemory() *Memory { return &Memory{held: map[string][]byte{}} }

// World returns the Witness of the named world. All Witnesses for one name share a register.
func (m *Memory) World(name string) Witness { return &world{m, name} }

// Down simulates an outage: Create, Swap and Remove fail with err until Down is called with nil.
func (m *Memory) Down(err error) {
	m.mu.Lock()
	m.down = err
	m.mu.Unlock()
}

// world is the Witness for one register of a Memory.
type world struct {
	*Memory
	name string
}

// begin validates a call. If it returns nil, the caller holds w.mu and must unlock it.
func (w *world) begin(ctx context.Context, vote []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if len(vote) == 0 || len(vote) > MaxVote {
		return errSize
	}
	w.mu.Lock()
	if w.down != nil {
		defer w.mu.Unlock()
		return w.down
	}
	return nil
}

var errSize = errors.New("witness: a vote has 1 to 1048576 bytes")

func (w *world) Create(ctx context.Context, vote []byte) error {
	if err := w.begin(ctx, vote); err != nil {
		return err
	}
	defer w.mu.Unlock()
	if w.held[w.name] != nil {
		return ErrExists
	}
	w.held[w.name] = bytes.Clone(vote)
	return nil
}

func (w *world) Swap(ctx context.Context, old, new []byte) ([]byte, error) {
	if err := w.begin(ctx, new); err != nil {
		return nil, err
	}
	defer w.mu.Unlock()
	held := w.held[w.name]
	if held != nil && bytes.Equal(held, old) {
		held = bytes.Clone(new)
		w.held[w.name] = held
	}
	return bytes.Clone(held), nil
}

func (w *world) Remove(ctx context.Context) error {
	if err := w.begin(ctx, []byte{0}); err != nil {
		return err
	}
	defer w.mu.Unlock()
	delete(w.held, w.name)
	return nil
}

func (w *world) Close() error { return nil }
