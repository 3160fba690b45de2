package ep

import (
	"context"
	"iter"
	"maps"
	"runtime/debug"
	"strings"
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
					buf.g = &mortal{Group: buf.g, rank: g}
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
	Group
	rank    *fakeGroup
	started uint64
}

// around passes the points before and after a call of step seq, and those named in the middle.
func (m *mortal) around(seq uint64, points string, call func()) {
	names := strings.Fields(points)
	m.rank.point(seq, names[0])
	call()
	for _, name := range names[1:] {
		m.rank.point(seq, name)
	}
}

type mortalPair struct {
	Pair
	m   *mortal
	seq uint64
}

func (m *mortal) StartPair(ctx context.Context, x *Exchange) (p Pair, err error) {
	m.started++
	m.around(m.started, "start.before fill.dispatch start.after", func() { p, err = m.Group.StartPair(ctx, x) })
	return mortalPair{p, m, m.started}, err
}

func (p mortalPair) Dispatched(ctx context.Context) (err error) {
	p.m.around(p.seq, "dispatched.before dispatched.after", func() { err = p.Pair.Dispatched(ctx) })
	return err
}

func (p mortalPair) StartCombine(ctx context.Context, x *Exchange) (err error) {
	p.m.around(p.seq, "combine.before fill.combine combine.after", func() { err = p.Pair.StartCombine(ctx, x) })
	return err
}

func (p mortalPair) Combined(ctx context.Context) (r Result, err error) {
	p.m.around(p.seq, "combined.before combined.after", func() { r, err = p.Pair.Combined(ctx) })
	return r, err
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

func fromOpen(buf *Buffer) bool { return buf.private == nil }
