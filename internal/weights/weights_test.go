package weights

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

func TestSlicesAndDeltasFromSeveralRanks(t *testing.T) {
	first := trainer(t, part(0, 0, 500, columns), 0, 2)
	second := trainer(t, part(500, 0, rows-500, columns), 1, 2, first.addr())
	left, right := start(t, config(t, first.addr()), part(0, 0, rows, 300)), start(t, config(t, first.addr()), part(0, 300, rows, columns-300))
	require.NoError(t, publish(first, 1, 1))
	require.ErrorIs(t, left.stage(1), ErrNoHolder, "one rank has not published")
	require.NoError(t, publish(second, 1, 1))
	require.Equal(t, 1.0, left.update(1, 1))
	require.Equal(t, 1.0, right.update(0, 1))
	whole := start(t, config(t, left.addr()), nil)
	require.Equal(t, 1.0, whole.update(0, 1))

	for _, step := range []struct {
		version     uint64
		least, most float64
	}{{2, 0.01, 0.02}, {103, 1, 1}, {104, 0.01, 0.02}} {
		require.NoError(t, publish(first, step.version, step.version))
		require.NoError(t, publish(second, step.version, step.version))
		for _, w := range []*worker{left, right, whole} {
			share := w.update(0, step.version)
			require.InDelta(t, (step.least+step.most)/2, share, (step.most-step.least)/2+1e-4)
		}
		require.Nil(t, whole.staging)
	}

	first.Close()
	second.Close()
	whole.Close()
	require.Equal(t, 1.0, start(t, config(t, right.addr()), part(7, 100, 900, 800)).update(0, 104), "from two workers' slices")

	choosy := start(t, config(t, right.addr()), nil)
	_, err := choosy.Find(ctx, 0)
	require.NoError(t, err)
	require.Equal(t, all[0], choosy.Slices()[1])
	choosy.list = part(5, 290, 10, 20)
	require.NoError(t, choosy.Select([]rollout.Slice{choosy.list[2], choosy.list[0], choosy.list[1]}))
	choosy.update(0, 104)
	require.Len(t, choosy.tensors.own, 2*10*20+4)
}

func TestPiecesArePassedOnWhileTheyArrive(t *testing.T) {
	p, held := trainer(t, all, 0, 1), make(chan struct{})
	require.NoError(t, publish(p, 1, 1))
	asked := p.intercept(func(count int64) {
		if count > 2 {
			<-held
		}
	})
	var workers []*worker
	for range 3 {
		workers = append(workers, start(t, config(t, p.addr()), all))
		_, err := workers[len(workers)-1].Fetch(ctx, 1, limit)
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool { return workers[2].Status().Done > 0 }, limit, time.Millisecond)
	require.True(t, workers[0].Status().Fetching)
	workers[2].has(0)
	close(held)
	require.NoError(t, p.Wait(ctx))
	for _, w := range workers {
		w.update(1, 1)
	}
	require.EqualValues(t, len(p.pieces.All), asked.Load(), "the trainer sends each piece once")
}

func TestAFailedHolderIsReplaced(t *testing.T) {
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGSTOP} {
		p := trainer(t, all, 0, 1)
		require.NoError(t, publish(p, 1, 1))
		holder, cfg := spawn(t, "worker", signal, p.addr()), config(t, p.addr())
		if signal == syscall.SIGSTOP {
			cfg.Stall = time.Second
		}
		w := start(t, cfg, all)
		w.survey(ctx, 5)
		w.update(1, 1)
		require.Eventually(t, func() bool { return holder.Ended() || holder.State() == "T" }, limit, time.Millisecond)
	}
}

func TestTrainerDiesAndAWorkerRestarts(t *testing.T) {
	p := trainer(t, all, 0, 1)
	require.NoError(t, publish(p, 1, 1))
	a, b := start(t, config(t, p.addr()), all), start(t, config(t, p.addr()), nil)
	a.update(0, 1)
	b.update(0, 1)
	p.Close()

	spawn(t, "trainer", syscall.SIGKILL, a.addr())
	require.ErrorContains(t, b.stage(0), "cannot fetch version 2: no holder has")
	require.NoError(t, b.Switch(b.Status().Vote, nil))
	b.has(1)
	a.Close()
	a = start(t, config(t, b.addr()), all)
	a.update(0, 1)

	// A trainer that restarts from a checkpoint uses a number again.
	for _, version := range []uint64{2, 202} {
		p = trainer(t, all, 0, 1, b.addr())
		require.NoError(t, publish(p, 2, version))
		a.update(2, version)
		p.Close()
	}
}

func TestRanksSwitchTogetherOrNotAtAll(t *testing.T) {
	p := trainer(t, all, 0, 1)
	require.NoError(t, publish(p, 1, 1))
	ranks := []*worker{start(t, config(t, p.addr()), all), start(t, config(t, p.addr()), all)}
	for staged, want := range []error{ErrDisagree, nil} {
		require.NoError(t, ranks[staged].stage(1))
		votes := []uint64{ranks[0].Status().Vote, ranks[1].Status().Vote, 0}
		for i, w := range ranks {
			require.Equal(t, want, w.Switch(votes[i], votes))
			w.has(uint64(staged))
		}
	}
}

func TestCorruptPieces(t *testing.T) {
	p := trainer(t, all, 0, 1)
	require.NoError(t, publish(p, 1, 1))
	a := start(t, config(t, p.addr()), all)
	a.update(1, 1)
	a.current.change(func() { a.current.memory = a.tensors }) // as during its next fetch
	a.data[0][5]++
	for _, list := range [][]rollout.Slice{all, part(0, 0, 3, 3)} {
		w := start(t, config(t, p.addr()), list)
		w.update(1, 1) // from the trainer, after a has failed
		w.Close()
	}
	require.NoError(t, publish(p, 2, 2))
	a.update(2, 2) // although the delta does not fit

	p.Close()
	a.staging.own[len(a.data[0])-1]++
	w := start(t, config(t, a.addr()), all)
	err := w.stage(2)
	require.ErrorIs(t, err, ErrCorrupt)
	require.ErrorContains(t, err, `"matrix"[1024:1200, 0:1024] from `+a.addr())
	require.NoError(t, w.Switch(w.Status().Vote, nil))
	w.has(0)
}

func TestBadInput(t *testing.T) {
	p := trainer(t, all, 0, 1)
	require.ErrorContains(t, p.Publish(ctx, 1), `lacks the tensor "matrix"`)
	require.NoError(t, publish(p, 1, 1))
	require.ErrorContains(t, p.Publish(ctx, 1), "want more than 1")
	require.ErrorIs(t, p.Write(1, nil), transfer.ErrInvalid)
	for want, change := range map[string]func(*rollout.Slice){
		`version 1 has no tensor "other"`:                   func(s *rollout.Slice) { s.Name = "other" },
		"is float16 [1200 1024] here, but bfloat16":         func(s *rollout.Slice) { s.Type = "float16" },
		"[1201 1024] here, but bfloat16 [1200 1024] in ver": func(s *rollout.Slice) { s.Shape = []int{rows + 1, columns} },
	} {
		list := slices.Clone(all)
		change(&list[0])
		err := start(t, config(t, p.addr()), list).stage(0)
		require.ErrorIs(t, err, ErrMismatch)
		require.ErrorContains(t, err, want)
	}
	w := start(t, config(t, p.addr()), all)
	require.ErrorContains(t, w.stage(7), "no holder has version 7 (the 4 peers that answer have all or parts of the versions [1])")
	_, err := NewReceiver(config(t), part(1, 0, rows, columns), w.data)
	require.ErrorContains(t, err, "outside the tensor's shape")

	huge := []int{1 << 40}
	_, err = NewPublisher(config(t), []rollout.Slice{{Name: "w", ElementBytes: 16, Shape: huge, Box: rollout.NewBox(nil, huge)}}, 0, 1, "")
	require.ErrorIs(t, err, host.ErrNoMemory)

	stranger, err := transfer.Open(ctx, transfer.Config{Secret: "another"})
	require.NoError(t, err)
	defer stranger.Close()
	require.ErrorContains(t, start(t, Config{Engine: stranger, Peers: []string{p.addr()}, Stall: limit}, all).stage(1), "SERRY_SECRET")

	held := make(chan struct{})
	defer close(held)
	p.intercept(func(int64) { <-held })
	if _, err = w.Fetch(ctx, 1, 200*time.Millisecond); err == nil {
		err = w.Wait(ctx)
	}
	require.ErrorIs(t, err, transfer.ErrTimeout)
	w.has(0)
}

func TestGPUMemory(t *testing.T) {
	d := gputest.Open(t, 0)
	p, left := trainer(t, all, 0, 1), part(0, 0, rows, 700)
	tensor := gputest.Alloc(t, d, left[0].Bytes())
	r, err := NewReceiver(config(t, p.addr()), left[:1], [][]byte{tensor})
	require.NoError(t, err)
	defer r.Close()
	onGPU := &worker{Receiver: r}
	same, narrower := start(t, config(t, p.addr()), left), start(t, config(t, p.addr()), part(9, 9, 900, 600))
	for version := uint64(1); version <= 2; version++ {
		data := contents(all, version)
		require.NoError(t, p.Write(0, gputest.Upload(t, d, data[0])))
		require.NoError(t, p.Write(1, data[1]))
		require.NoError(t, p.Write(2, nil))
		require.NoError(t, p.Publish(ctx, version))
		require.NoError(t, onGPU.stage(version))
		require.NoError(t, r.Switch(r.Status().Vote, nil))
		require.True(t, slices.Equal(contents(left, version)[0], gputest.Download(t, tensor)))
		r.current.change(func() { r.current.memory = r.tensors }) // as during its next fetch
		asked := p.intercept(func(int64) {})
		for _, w := range []*worker{narrower, same} {
			require.Equal(t, version == 2, w.update(version, version) < 0.02)
		}
		require.EqualValues(t, 1, asked.Load(), "the matrix comes from the GPU")
	}
}
