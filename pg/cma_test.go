package pg

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

// lendsProgram is one of 4 ranks that gather with a single copy, and check every byte. When only two ranks are left, rank 0 loses the
// permission to read other processes' memory.
func lendsProgram(args []string, out io.Writer) error {
	const size, part = 4, 96 << 10
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	st, err := rendezvous.Open(ctx, "file://"+args[0])
	if err != nil {
		return err
	}
	rank, _ := strconv.Atoi(args[1])
	w, err := Join(ctx, Config{Rank: rank, Size: size, Store: st, CMA: "always"})
	if err != nil {
		return err
	}
	fmt.Fprintln(out, "before", w.Links()[0].SingleCopy)
	all, steps := make([]byte, size*part), map[int]int{} // steps counts the operations by their number of contributors
	for step := 0; steps[2] < 10; step++ {
		of := func(r int) []byte { return bytes.Repeat([]byte{byte(step), byte(r + 1)}, part/2) }
		res, err := w.AllGather(ctx, U8(all), U8(of(rank)), nil)
		if err != nil {
			return err
		}
		for r := range size {
			want := of(r)
			if !res.Active.Has(r) {
				clear(want)
			}
			if !bytes.Equal(want, all[r*part:][:part]) {
				return fmt.Errorf("step %d: the part of rank %d is wrong", step, r)
			}
		}
		n := res.Active.Len()
		steps[n]++
		if steps[n] == 5 {
			fmt.Fprintln(out, "ranks", n)
			if n == 2 && rank == 0 {
				if err := harness.ForbidCMA(); err != nil {
					return err
				}
			}
		}
	}
	fmt.Fprintln(out, "after", w.Links()[0].SingleCopy)
	if _, err := w.Barrier(ctx); err != nil {
		return err
	}
	return w.Leave(ctx)
}

func TestSingleCopyAmongProcesses(t *testing.T) {
	t.Parallel()
	dir, ps := t.TempDir(), make([]*harness.Proc, 4)
	for r := range ps {
		ps[r] = harness.Start(t, fmt.Sprint("rank ", r), "lends", []string{dir, strconv.Itoa(r)})
	}
	line := func(r int, prefix string) string {
		s, err := ps[r].Line(prefix, 20*time.Second)
		require.NoError(t, err)
		return s
	}
	if s := line(0, "before "); strings.Contains(s, "refuses") {
		t.Skip(s)
	}
	for n := 4; n > 2; n-- {
		line(0, fmt.Sprint("ranks ", n))
		ps[n-1].Signal(syscall.SIGKILL)
	}
	require.Contains(t, line(0, "after "), "refuses")
	require.Equal(t, "yes", line(1, "after "))
}

func TestSingleCopySwitchedOff(t *testing.T) {
	require.Contains(t, worlds(t, 2, Config{CMA: "off"})[0].describeLinks(), "single copy: no: it is switched off")
}

// When the world ends while another goroutine is in a step, peers must lose access to the lent input.
func TestNoLoanOutlivesTheWorld(t *testing.T) {
	for name, end := range map[string]func(*World, *Work){
		"Close": func(w *World, _ *Work) { _ = w.Close() },
		"Wait": func(w *World, work *Work) {
			w.proc.end(ErrEvicted)
			_, _ = work.Wait(context.Background())
		},
	} {
		w := worlds(t, 2, Config{CMA: "always"})[0]
		buf := make([]byte, 1<<20)
		work, err := w.Start(&collectives.Call{Kind: collectives.Broadcast, DType: dtype.U8, In: buf, Out: buf})
		require.NoError(t, err)
		w.driver.lock.reacquire()
		done := make(chan bool, 1)
		go func() {
			end(w, work)
			done <- work.Done()
		}()
		select {
		case <-done:
			t.Fatal(name, " has returned while the input is lent")
		case <-time.After(50 * time.Millisecond):
		}
		<-w.proc.life.ended()
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_, err = work.Wait(ctx)
		w.driver.release()
		require.ErrorIs(t, err, context.Canceled)
		require.True(t, <-done, name)
	}
}
