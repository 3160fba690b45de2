package pg

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/rendezvous"
	"github.com/serry-project/serry/witness"
)

// counted holds witness registers in memory, and records which ones were created and removed.
type counted struct {
	*witness.Memory
	mu            sync.Mutex
	made, removed []string
}

type countedRegister struct {
	witness.Witness
	c    *counted
	name string
}

func (r countedRegister) Create(ctx context.Context, vote []byte) error {
	err := r.Witness.Create(ctx, vote)
	if err == nil {
		r.c.mu.Lock()
		r.c.made = append(r.c.made, r.name)
		r.c.mu.Unlock()
	}
	return err
}

func (r countedRegister) Remove(ctx context.Context) error {
	r.c.mu.Lock()
	r.c.removed = append(r.c.removed, r.name)
	r.c.mu.Unlock()
	return r.Witness.Remove(ctx)
}

// registers holds the registers of the test:// witnesses, by the rest of the URL.
var registers = sync.OnceValue(func() func(string) *counted {
	var all sync.Map
	of := func(url string) *counted {
		x, _ := all.LoadOrStore(witness.Shared(url), &counted{Memory: witness.NewMemory()})
		return x.(*counted)
	}
	witness.Register("test", func(url, world string, _ *slog.Logger) (witness.Witness, error) {
		return countedRegister{of(url).World(world), of(url), world}, nil
	})
	return of
})

// The founder creates one register, and the last member to leave removes it.
func TestWitnessRegister(t *testing.T) {
	url := "test://" + t.Name()
	r := registers()(url)
	ws := worlds(t, 3, Config{Witness: url})
	ctx := within(t, 20*time.Second)
	all(t, ws, func(w *World) error { _, err := w.Barrier(ctx); return err })
	r.mu.Lock()
	left := len(r.made) - len(r.removed) // concurrent founders may each have created one
	r.mu.Unlock()
	require.Equal(t, 1, left)
	name := fmt.Sprintf("%x", ws[0].proc.identity.World)
	require.NoError(t, ws[1].Leave(ctx))
	require.ErrorIs(t, r.World(name).Create(ctx, fault.FirstVote()), witness.ErrExists)
	all(t, []*World{ws[0], ws[2]}, func(w *World) error { return w.Leave(ctx) })
	require.NoError(t, r.World(name).Create(ctx, fault.FirstVote()), "the last one has removed it")
}

// A world with a witness starts only once the witness is reachable, and says that it is waiting for it.
func TestWitnessIsMissing(t *testing.T) {
	url := "test://" + t.Name()
	r := registers()(url)
	r.Down(errors.New("nobody is there"))
	ctx := within(t, 20*time.Second)
	var log strings.Builder
	join := func(ctx context.Context) (*World, error) {
		return Join(ctx, Config{Size: 1, Store: rendezvous.NewMem(), Witness: url, Log: slog.New(slog.NewTextHandler(&log, nil))})
	}
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	_, err := join(short)
	require.ErrorContains(t, err, "cannot start without the witness (SERRY_WITNESS): nobody is there")
	time.AfterFunc(200*time.Millisecond, func() { r.Down(nil) })
	w, err := join(ctx)
	require.NoError(t, err)
	require.Contains(t, log.String(), "waiting for the witness")
	require.NoError(t, w.Leave(ctx))

	_, err = Join(ctx, Config{Size: 1, Store: rendezvous.NewMem(), Witness: "stone://desk"})
	require.ErrorContains(t, err, `SERRY_WITNESS (Config.Witness): witness: "stone://desk" is not a witness URL`)
}
