package ep

import (
	"context"
	"iter"
	"maps"
	"runtime/debug"
	"sync"
	"time"

	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// A test describes its ranks and their deaths with a world. This file runs such a test twice: with New over real
// process groups, and with Open over the world's fake group.

// opener makes one rank's Buffer.
type opener func(Config) (*Buffer, error)

// runner calls f on each living rank of a world, and waits. A killed rank just ends.
type runner func(t tester, f func(ctx context.Context, rank int, open opener))

// runners yields both kinds of run. Each starts from the world's present state.
func (w *world) runners() iter.Seq[runner] {
	return func(yield func(runner) bool) {
		version, dead, views := w.version, w.dead, maps.Clone(w.views)
		if yield(w.overNew) {
			w.version, w.dead, w.views = version, dead, views
			maps.DeleteFunc(w.cut, func(v, _ uint64) bool { return v >= version })
			yield(w.overOpen)
		}
	}
}

func (w *world) overOpen(t tester, f func(ctx context.Context, rank int, open opener)) {
	w.each(t, w.last().Slots(), func(ctx context.Context, g *fakeGroup) {
		f(ctx, g.rank, func(cfg Config) (*Buffer, error) { return Open(ctx, g, cfg) })
	})
}

func (w *world) overNew(t tester, f func(ctx context.Context, rank int, open opener)) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	store, living := rendezvous.NewMem(), w.last()
	worlds := make([]*pg.World, w.n)
	var wg sync.WaitGroup
	for rank := range w.n {
		g := w.group(rank)
		wg.Go(func() {
			joined, err := pg.Join(ctx, pg.Config{Rank: rank, Size: w.n, Store: store})
			if err != nil {
				t.Errorf("rank %d: %v", rank, err)
				return
			}
			defer func() {
				switch p := recover().(type) {
				case nil:
					worlds[rank] = joined
					return
				case killed:
				default:
					t.Errorf("New, rank %d: %v\n%s", rank, p, debug.Stack())
				}
				_ = joined.Close()
			}()
			must(joined.Barrier(ctx))
			if !living.Has(rank) {
				panic(killed{rank})
			}
			must(joined.Barrier(ctx))
			g.point(0, "start.before")
			f(ctx, rank, func(cfg Config) (*Buffer, error) {
				buf, err := New(ctx, joined.Group, cfg)
				if err == nil && w.at != nil {
					buf.backend = &mortal{backend: buf.backend, rank: g, seqs: map[*stepState]uint64{}}
				}
				return buf, err
			})
		})
	}
	wg.Wait()
	for _, joined := range worlds {
		if joined != nil {
			_ = joined.Close()
		}
	}
}

// mortal lets a rank with a Buffer from New die at the points of the fake group.
type mortal struct {
	backend
	rank    *fakeGroup
	started uint64
	seqs    map[*stepState]uint64
}

// around passes the first of the points before a call for step s, and the others after it.
func (m *mortal) around(ctx context.Context, s *stepState, call func(context.Context, *stepState) error, points ...string) error {
	m.rank.point(m.seqs[s], points[0])
	err := call(ctx, s)
	for _, name := range points[1:] {
		m.rank.point(m.seqs[s], name)
	}
	return err
}

func (m *mortal) startDispatch(ctx context.Context, s *stepState) error {
	m.started++
	m.seqs[s] = m.started
	return m.around(ctx, s, m.backend.startDispatch, "start.before", "fill.dispatch", "start.after")
}

func (m *mortal) awaitDispatch(ctx context.Context, s *stepState) error {
	return m.around(ctx, s, m.backend.awaitDispatch, "dispatched.before", "dispatched.after")
}

func (m *mortal) startCombine(ctx context.Context, s *stepState) error {
	return m.around(ctx, s, m.backend.startCombine, "combine.before", "fill.combine", "combine.after")
}

func (m *mortal) awaitCombine(ctx context.Context, s *stepState) error {
	return m.around(ctx, s, m.backend.awaitCombine, "combined.before", "combined.after")
}

// withBuffers runs f on every rank with an open Buffer.
func (run runner) withBuffers(t tester, cfg Config, f func(ctx context.Context, buf *Buffer)) {
	run(t, func(ctx context.Context, _ int, open opener) {
		buf := must(open(cfg))
		f(ctx, buf)
		if err := buf.Close(ctx); err != nil {
			panic(err)
		}
	})
}

// all runs f on every rank, with a Buffer from New and then with one from Open.
func all(t tester, w *world, cfg Config, f func(ctx context.Context, buf *Buffer)) {
	for run := range w.runners() {
		run.withBuffers(t, cfg, f)
	}
}

// allFromOpen is all for what only a Buffer from Open does, or only the fake group can show.
func allFromOpen(t tester, w *world, cfg Config, f func(ctx context.Context, buf *Buffer)) {
	runner(w.overOpen).withBuffers(t, cfg, f)
}

func fromOpen(buf *Buffer) bool { return buf.limits.fixed }
