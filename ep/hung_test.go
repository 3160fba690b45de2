package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// In these tests one rank's program stops after a call of pg or ep, while its event loop runs on.

const hungRank = 3

// script is a sequence of calls that all ranks make.
type script []scriptCall

type scriptCall struct {
	name string
	do   func() error
}

func errOf[T any](_ T, err error) error { return err }

// scripts returns one rank's scripts, whose groups have the given timeout. The function finish must follow each.
func scripts(ctx context.Context, w *pg.World, buf *Buffer, timeout time.Duration) (_ []script, finish func() pg.Set) {
	g := must(w.Sub(ctx, nil, pg.Options{Timeout: timeout}))
	finish = func() pg.Set {
		result, _ := g.Barrier(ctx) // an error leaves the set empty
		return result.Active
	}
	all := []script{stepScript(ctx, "", buf, timeout)}
	if buf.cfg.GPU {
		return all, finish
	}
	opts := pg.Options{Mode: pg.Raise, Pairs: true, Timeout: timeout, SlotBytes: 1 << 20}
	old := must(Open(ctx, FromGroup(must(w.Sub(ctx, nil, opts))), buf.cfg))
	return append(all, stepScript(ctx, "Open: ", old, 0), pairScript(ctx, must(w.Sub(ctx, nil, opts))),
		collectiveScript(ctx, w, g), messageScript(ctx, g), bufferScript(ctx, g, buf.cfg)), finish
}

func stepScript(ctx context.Context, prefix string, buf *Buffer, timeout time.Duration) script {
	b := randomBatch(1, uint64(buf.rank), 0, &buf.cfg, 20)
	in, out := batchOf(buf, b), outputOf(&buf.cfg, b)
	if buf.cfg.GPU {
		ctx = gpuOf(buf).add(ctx, &in, out)
	}
	if timeout > 0 {
		must(0, buf.SetTimeout(timeout))
	}
	var h Handle
	var y Tensor
	return script{
		{prefix + "StartDispatch", func() (err error) { h, err = buf.StartDispatchBatch(ctx, in); return err }},
		{prefix + "Recv", func() error { return h.Recv(ctx) }},
		{prefix + "YTensor", func() (err error) { y, err = h.YTensor(); return err }},
		{prefix + "StartCombine", func() error { return h.StartCombineTensor(ctx, y, nil) }},
		{prefix + "Result", func() error { return errOf(h.Result(ctx, out)) }},
		{prefix + "Release", func() error { h.Release(); return nil }},
	}
}

func bufferScript(ctx context.Context, g *pg.Group, cfg Config) script {
	var buf *Buffer
	var h Handle
	fail := func() error {
		defer h.Release()
		if err := h.Fail(ctx, errReleased); !errors.Is(err, errReleased) {
			return err
		}
		return nil
	}
	return script{
		{"New", func() (err error) { buf, err = New(ctx, g, cfg); return err }},
		{"Derive", func() (err error) { buf, err = buf.Derive(cfg); return err }},
		{"SetPlacement", func() error { return buf.SetPlacement(cfg.Placement) }},
		{"Release before Recv", func() error { must(buf.StartDispatchBatch(ctx, Batch{})).Release(); return nil }},
		{"Dispatch", func() (err error) { h, err = buf.DispatchBatch(ctx, Batch{}); return err }},
		{"PrepareCombine", func() error { return h.PrepareCombine(CombineOptions{}) }},
		{"Fail", fail},
		{"Step", func() error { return errOf(checkedStep(ctx, buf, batch{})) }},
		{"Buffer.Close", func() error { return buf.Close(ctx) }},
	}
}

func plainExchange(g *pg.Group) *pg.Exchange {
	return &pg.Exchange{Sizes: slices.Repeat([]int{64 << 10}, g.Size()),
		Fill: func(int, []byte) {}, Take: func([][]byte) error { return nil }}
}

// startLarge starts an operation that does not fit in a staging buffer.
func startLarge(g *pg.Group) (*pg.Work, error) {
	x := make([]byte, 2<<20)
	return g.Start(&collectives.Call{Kind: collectives.AllReduce, In: x, Out: x, DType: F32, Reduce: dtype.Sum})
}

func pairScript(ctx context.Context, g *pg.Group) script {
	var p *pg.Pair
	var work *pg.Work
	return script{
		{"StartPair", func() (err error) { p, err = g.StartPair(ctx, plainExchange(g)); return err }},
		{"Dispatched", func() error { return p.Dispatched(ctx) }},
		{"Pair.StartCombine", func() error { return p.StartCombine(ctx, plainExchange(g)) }},
		{"Start behind a Pair", func() (err error) { work, err = startLarge(g); return err }},
		{"Combined", func() error { return errOf(p.Combined(ctx)) }},
		{"Wait behind a Pair", func() error { return errOf(work.Wait(ctx)) }},
	}
}

func collectiveScript(ctx context.Context, w *pg.World, g *pg.Group) script {
	floats := func(parts int) pg.Buffer { return pg.F32(make([]float32, parts<<15)) }
	one, all, other := floats(1), floats(g.Size()), floats(g.Size())
	counts := slices.Repeat([]int{1 << 15}, g.Size())
	var work *pg.Work
	var sub *pg.Group
	return script{
		{"Boundary", func() error { return errOf(w.Boundary(ctx, nil)) }},
		{"Barrier", func() error { return errOf(g.Barrier(ctx)) }},
		{"AllReduce", func() error { return errOf(g.AllReduce(ctx, all, all, dtype.Sum)) }},
		{"AllGather", func() error { return errOf(g.AllGather(ctx, all, one, counts)) }},
		{"AllToAll", func() error { return errOf(g.AllToAll(ctx, all, other, counts, counts)) }},
		{"Broadcast", func() error { return errOf(g.Broadcast(ctx, all, 0)) }},
		{"Reduce", func() error { return errOf(g.Reduce(ctx, all, other, dtype.Sum, 0)) }},
		{"ReduceScatter", func() error { return errOf(g.ReduceScatter(ctx, one, all, dtype.Sum, counts)) }},
		{"Gather", func() error { return errOf(g.Gather(ctx, all, one, counts, 0)) }},
		{"Scatter", func() error { return errOf(g.Scatter(ctx, one, all, counts, 0)) }},
		{"Do", func() error { return errOf(g.Do(ctx, &collectives.Call{Kind: collectives.Barrier})) }},
		{"Start", func() (err error) { work, err = startLarge(g); return err }},
		{"Wait", func() error { return errOf(work.Wait(ctx)) }},
		{"Resume", func() error { _, _, err := g.Resume(ctx); return err }},
		{"Named", func() error { return errOf(w.Named(ctx, "named", g.Slots(), g.Options())) }},
		{"Sub", func() (err error) { sub, err = g.Sub(ctx, nil, g.Options()); return err }},
		{"Group.Close", func() error { return sub.Close(ctx) }},
	}
}

// messageScript passes messages between pairs of ranks. The large ones exceed what a receiver buffers.
func messageScript(ctx context.Context, g *pg.Group) script {
	peer, small := g.Rank()^2, pg.U8(make([]byte, 8))
	large := func() pg.Buffer { return pg.U8(make([]byte, 17<<20)) }
	var send, recv *pg.Work
	return script{
		{"Send", func() error { return g.Send(ctx, small, peer, 1) }},
		{"Group.Recv", func() error { return g.Recv(ctx, small, peer, 1) }},
		{"StartSend", func() (err error) { send, err = g.StartSend(large(), peer, 2); return err }},
		{"StartRecv", func() (err error) { recv, err = g.StartRecv(large(), peer, 2); return err }},
		{"Wait for messages", func() error { return errors.Join(errOf(recv.Wait(ctx)), errOf(send.Wait(ctx))) }},
	}
}

var hungConfig = Config{Experts: 12, TopK: 4, Hidden: 512, MaxTokens: 20, Layout: PerRank, Quiet: true}

func hungClusters(t *testing.T, f func(t *testing.T, c cluster)) {
	for _, hosts := range [][]int{{0, 0, 0, 0}, {0, 0, 1, 1}} {
		for _, onGPU := range []bool{false, true} {
			t.Run(fmt.Sprintf("hosts %v gpu %v", hosts, onGPU), func(t *testing.T) {
				f(t, cluster{hosts: hosts, opts: relayAlways, gpu: onGPU})
			})
		}
	}
}

// awaitBlame returns when `serry status` names hungRank, and no other.
func awaitBlame(ctx context.Context, w *pg.World) error {
	from, sentence := must(pg.Invited(w.Invite())), ""
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(30 * time.Millisecond) {
		picture, err := probe.World(ctx, from)
		if err != nil {
			return err
		}
		picture.Judge(0)
		if slices.Equal(picture.Culprits, []int{hungRank}) {
			return nil
		}
		sentence = picture.Sentence
	}
	return fmt.Errorf("the status says: %s", sentence)
}

func TestStatusNamesAHungCaller(t *testing.T) {
	long.Slow(t)
	hungClusters(t, func(t *testing.T, c cluster) {
		c.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			all, finish := scripts(ctx, w, buf, 5*time.Minute)
			for _, call := range slices.Concat(all...) {
				err := call.do()
				if err == nil && w.Rank() == hungRank {
					time.Sleep(20 * time.Millisecond) // lets the others leave their last wait
					err = awaitBlame(ctx, w)
				}
				if err != nil {
					t.Errorf("after %s: %v", call.name, err)
					return err
				}
			}
			finish()
			return nil
		})
	})
}

// scriptCalls lists the calls after which a rank hangs. The short run has those that leave an exchange in flight.
func (c cluster) scriptCalls(t *testing.T) (names []string) {
	short := []string{"StartDispatch", "StartCombine", "Open: StartCombine", "Pair.StartCombine", "Start behind a Pair"}
	c.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		all, finish := scripts(ctx, w, buf, 5*time.Minute)
		for _, call := range slices.Concat(all...) {
			if w.Rank() == 0 && (long.Enabled || slices.Contains(short, call.name)) {
				names = append(names, call.name)
			}
		}
		finish()
		return nil
	})
	return names
}

func TestHungCallerIsEvicted(t *testing.T) {
	long.Slow(t)
	hungClusters(t, func(t *testing.T, c cluster) {
		atOnce := 5
		if c.gpu { // the worlds would share their callers' streams
			atOnce = 1
		}
		for names := range slices.Chunk(c.scriptCalls(t), atOnce) {
			var worlds sync.WaitGroup
			for _, name := range names {
				worlds.Go(func() { t.Run(name, func(t *testing.T) { c.hangAfter(t, name) }) })
			}
			worlds.Wait()
		}
	})
}

func (c cluster) hangAfter(t *testing.T, name string) {
	timeout := 3 * time.Second
	if race.Enabled && long.Enabled { // the large messages of the long run then delay healthy ranks by seconds
		timeout *= 4
	}
	c.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		all, finish := scripts(ctx, w, buf, timeout)
		named := func(call scriptCall) bool { return call.name == name }
		for _, call := range all[slices.IndexFunc(all, func(s script) bool { return slices.ContainsFunc(s, named) })] {
			err := call.do()
			timedOut := call.name == "Wait for messages" && errors.Is(err, context.DeadlineExceeded)
			// The timeout of a message evicts nobody. On a busy machine the rank that is to hang meets it too.
			if errors.As(err, new(*pg.RankLost)) {
				break
			} else if err != nil && !timedOut {
				return fmt.Errorf("%s: %w", call.name, err)
			}
			if named(call) && w.Rank() == hungRank {
				return awaitEviction(ctx, w)
			}
		}
		if active := finish(); active.Len() != 3 || active.Has(hungRank) {
			return fmt.Errorf("the survivors are %v", active)
		}
		return nil
	})
}

func awaitEviction(ctx context.Context, w *pg.World) error {
	for event := (pg.Event{}); !event.Over; {
		select {
		case event = <-w.Events():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if _, err := w.Barrier(ctx); !errors.Is(err, pg.ErrEvicted) {
		return fmt.Errorf("want an eviction, got %v", err)
	}
	return nil
}

// One rank waits for each half only after the others have completed it.
func TestPeersNeedNoWaitingCall(t *testing.T) {
	long.Slow(t)
	cfg := hungConfig
	cfg.Hidden = 80_000 // a stream needs a credit
	cluster{hosts: []int{0, 0, 1, 1}, opts: relayAlways}.run(t, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		pairs := must(w.Sub(ctx, nil, pg.Options{Mode: pg.Raise, Pairs: true, SlotBytes: 1 << 20}))
		for _, call := range slices.Concat(stepScript(ctx, "", buf, 0), pairScript(ctx, pairs)) {
			calls := []func() error{call.do, func() error { return errOf(w.Barrier(ctx)) }}
			if w.Rank() == hungRank {
				slices.Reverse(calls)
			}
			if err := errors.Join(calls[0](), calls[1]()); err != nil {
				return fmt.Errorf("%s: %w", call.name, err)
			}
		}
		return nil
	})
}

// A step on GPUs needs Recv from every rank, so this order is a real cycle.
func TestGPUCycleIsADeadlock(t *testing.T) {
	long.Slow(t)
	cluster{hosts: []int{0, 0}, gpu: true}.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		calls := stepScript(ctx, "", buf, 3*time.Second)
		must(0, calls[0].do())
		wait := calls[1].do
		if w.Rank() == 1 {
			wait = func() error { return errOf(w.Barrier(ctx)) }
		}
		if err := wait(); !errors.Is(err, pg.ErrDeadlock) {
			return fmt.Errorf("want a deadlock, got %v", err)
		}
		return nil
	})
}

// Rank 0 waits in a barrier whose timeout has expired, while the others need it to repeat its dispatch.
func TestRepeatingInTheBackgroundIsNoDeadlock(t *testing.T) {
	long.Slow(t)
	cfg := hungConfig
	cfg.Policy = Continue
	cluster{hosts: []int{0, 0, 0, 0}}.run(t, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		g := must(w.Sub(ctx, []int{0, 1, 2}, pg.Options{Timeout: 3 * time.Second}))
		if w.Rank() == hungRank {
			return awaitEviction(ctx, w)
		}
		calls, at := stepScript(ctx, "", buf, 3*time.Second), 2
		if w.Rank() == 0 {
			at = 1
			buf.progress.callers.Add(1) // delays its progress goroutine past the barrier's next question
			go func() {
				for w.IsActive(hungRank) && ctx.Err() == nil {
					time.Sleep(time.Millisecond)
				}
				time.Sleep(250 * time.Millisecond)
				buf.progress.callers.Add(-1)
			}()
		}
		barrier := scriptCall{"Barrier", func() error { return errOf(g.Barrier(ctx)) }}
		for _, call := range slices.Insert(calls, at, barrier) {
			if err := call.do(); err != nil {
				return fmt.Errorf("%s: %w", call.name, err)
			}
		}
		return nil
	})
}

// The others complete a step without the hung rank's last call, and then end their programs.
func TestLeaveEndsBesideAHungCaller(t *testing.T) {
	long.Slow(t)
	for _, last := range []string{"StartCombine", "Pair.StartCombine"} {
		t.Run(last, func(t *testing.T) {
			var left sync.WaitGroup
			left.Add(3)
			cluster{hosts: []int{0, 0, 1, 1}}.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
				calls := stepScript(ctx, "", buf, 0)
				if last != "StartCombine" {
					opts := pg.Options{Mode: pg.Raise, Pairs: true, SlotBytes: 1 << 20, Timeout: 3 * time.Second}
					all := pairScript(ctx, must(w.Sub(ctx, nil, opts)))
					calls = append(all[:3], all[4])
				}
				for _, call := range calls {
					must(0, call.do())
					if call.name == last && w.Rank() == hungRank {
						left.Wait()
						return nil
					}
				}
				defer left.Done()
				return w.Leave(ctx)
			})
		})
	}
}

// Rank 1 closes its Buffer after one step. Rank 0 waits for the next dispatch before it has completed that step.
func TestCloseBesideALateResult(t *testing.T) {
	bothMemories(t, func(t *testing.T, c cluster) {
		c.hosts = []int{0, 1}
		c.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			combine, result := startStep(ctx, buf, randomBatch(1, uint64(w.Rank()), 0, &buf.cfg, 20))
			must(0, combine())
			if w.Rank() == 0 {
				must(buf.DispatchBatch(ctx, Batch{}))
			}
			return errors.Join(errOf(result()), buf.Close(ctx), errOf(w.Barrier(ctx)))
		})
	})
}

// Ranks 0 and 1 wait for their last dispatch, which is behind others that wait for rank 2. Rank 3's timeout in
// another group makes the protocol follow their waits.
func TestWaitForALaterDispatchIsNoDeadlock(t *testing.T) {
	long.Slow(t)
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		pc.HeartbeatLimit = time.Minute
		onRanks(t, 4, pc, func(ctx context.Context, w *pg.World) error {
			g := must(w.Sub(ctx, []int{0, 1, 2}, pg.Options{Timeout: time.Minute}))
			impatient := must(w.Sub(ctx, []int{0, 1, 3}, pg.Options{Timeout: time.Second}))
			if g != nil {
				buf := must(New(ctx, g, small(t, 3, 1, Rerun)))
				if w.Rank() == 2 {
					time.Sleep(3 * time.Second)
				}
				if err := receiveLastFirst(ctx, buf); err != nil {
					return err
				}
			}
			if impatient != nil {
				_, _ = impatient.Barrier(ctx) // on a busy machine, a rank may be late here
			}
			return nil
		})
	})
}

// receiveLastFirst starts as many steps as may be in flight, waits for the last dispatch, and then finishes all.
func receiveLastFirst(ctx context.Context, buf *Buffer) error {
	b := randomBatch(1, uint64(buf.rank), 0, &buf.cfg, 4)
	var steps []Handle
	for range buf.limits.depth {
		steps = append(steps, must(buf.StartDispatchBatch(ctx, batchOf(buf, b))))
	}
	if err := steps[len(steps)-1].Recv(ctx); err != nil {
		return err
	}
	for _, h := range steps {
		if err := h.Recv(ctx); err != nil {
			return err
		}
		if _, err := finish(ctx, buf, h, b, nil); err != nil {
			return err
		}
	}
	return nil
}
