package chaos

import (
	"encoding/json"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
)

// onePeer kills ranks in an all_to_all, after they have sent to one peer and before they send to the next.
func onePeer(r *runner, n int) error {
	r.edit = func(a *RankArgs) { a.Tap = true }
	err := r.runWorlds(n, r.cfg.PerWorld, func(int) error {
		v := r.victim()
		m, marks := r.w.Live[v], r.marks()
		if err := m.Tell("onepeer"); err != nil {
			return r.broken("", "%v", err)
		}
		died, err := r.dies(m, marks[v], "all_to_all, to one peer")
		if err != nil || !died {
			return err
		}
		m.counted = r.res.fault("all_to_all to one peer", v)
		if err := r.survive(marks, "all_to_all to one peer", v); err != nil {
			return err
		}
		return r.replace(v)
	}, nil)
	r.res.atLeast("kills", float64(n), float64(r.res.Faults), "")
	return err
}

// environment founds worlds through torch's variables, so that rank 0 serves the store. It kills rank 0, whose replacement must join
// through SERRY_PEERS alone.
func environment(r *runner, n int) error {
	r.edit = func(a *RankArgs) { a.FromEnv = true }
	joined := 0
	err := r.runWorlds(n, 1, func(int) error {
		m, marks := r.w.Live[0], r.marks()
		m.counted = r.res.fault("rank 0 with the store", 0)
		r.w.Kill(m)
		if err := r.survive(marks, "rank 0 with the store", 0); err != nil {
			return err
		}
		invite, err := r.ask(r.w.Live[1], "invite")
		if err != nil {
			return err
		}
		r.env = func(rank int) []string {
			return []string{fmt.Sprintf("RANK=%d", rank), fmt.Sprintf("WORLD_SIZE=%d", r.cfg.Ranks), "SERRY_REJOIN=1", "SERRY_PEERS=" + invite}
		}
		if err := r.replace(0); err != nil {
			return err
		}
		joined++
		return nil
	}, nil)
	r.res.atLeast("replacements that joined through SERRY_PEERS", float64(n), float64(joined), "")
	return err
}

// torchEnv returns torch's environment variables for the initial ranks. Rank 0 serves the store.
func (r *runner) torchEnv() (func(rank int) []string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	port := l.Addr().(*net.TCPAddr).Port
	if err := l.Close(); err != nil {
		return nil, err
	}
	return func(rank int) []string {
		return []string{fmt.Sprintf("RANK=%d", rank), fmt.Sprintf("WORLD_SIZE=%d", r.cfg.Ranks), "MASTER_ADDR=127.0.0.1", fmt.Sprintf("MASTER_PORT=%d", port)}
	}, nil
}

// ask sends a command, and returns the answer. That is the rest of the next line that starts with the command.
func (r *runner) ask(m *Member, order string) (answer string, err error) {
	from := m.Count()
	if err := m.Tell("%s", order); err != nil {
		return "", r.broken("", "%v", err)
	}
	err = r.find(m, from, setupLimit, func(line string) (ok bool) {
		answer, ok = strings.CutPrefix(line, order+" ")
		return ok
	})
	if err != nil {
		return "", r.broken("P5", "%s did not answer %s: %s", m.Name, order, firstLine(err))
	}
	return answer, nil
}

// cycles repeats three faults in turn: a kill, a clean departure, and two overlapping kills. It checks that rank 0, which stays, leaks
// nothing.
func cycles(r *runner, n int) error {
	warm := min(20, n/2)
	var first, last Holding
	mapped := 0
	stats := func() (h Holding, err error) {
		s, err := r.ask(r.w.Live[0], "stats")
		if err != nil {
			return h, err
		}
		return h, json.Unmarshal([]byte(s), &h)
	}
	err := r.runWorlds(n, n, func(i int) (err error) {
		if err := r.cycle(i); err != nil {
			return err
		}
		if i == warm-1 {
			first, err = stats()
		} else if i == n-1 {
			mapped, err = r.deadSegments()
			// Give short-lived goroutines and sockets, such as those of a dial, time to end.
			for try := 0; err == nil && (try == 0 || try < 40 && (last.Goroutines > first.Goroutines || last.Descriptors > first.Descriptors)); try++ {
				if try > 0 {
					time.Sleep(50 * time.Millisecond)
				}
				last, err = stats()
			}
		}
		return err
	}, nil)
	r.res.atLeast("cycles", float64(n), float64(r.res.Faults), "")
	r.res.atMost("leaked goroutines", 0, float64(last.Goroutines-first.Goroutines), "")
	r.res.atMost("leaked file descriptors", 0, float64(last.Descriptors-first.Descriptors), "")
	r.res.atMost("leaked memfds", 0, float64(last.Memfds-first.Memfds), "")
	r.res.atMost("leaked mappings", 0, float64(last.Mappings-first.Mappings), "")
	r.res.atMost(stillMapped, 0, float64(mapped), "")
	r.res.atMost("growth of resident memory", 8, float64(last.Resident-first.Resident)/(1<<20), "MiB")
	r.res.note("rank 0 after %d cycles: %+v", warm, first)
	r.res.note("rank 0 after %d cycles: %+v", n, last)
	r.res.note("every rank checks for leaked goroutines when it leaves")
	return err
}

// cycle injects fault i of cycles, and replaces its victims.
func (r *runner) cycle(i int) error {
	others := r.cfg.Ranks - 1
	v := 1 + i/3%others
	m, marks := r.w.Live[v], r.marks()
	switch i % 3 {
	case 0:
		m.counted = r.res.fault("kill", v)
		r.w.Kill(m)
	case 1:
		return r.overlap(v, 1+v%others)
	default:
		r.res.fault("leave", v)
		r.w.Record(m, history.Leave, true)
		if err := m.Tell("leave"); err != nil {
			return r.broken("", "%v", err)
		}
		if !r.wait(m, hangLimit) {
			return r.broken("P5", "%s did not leave", m.Name)
		}
	}
	if err := r.survive(marks, "cycle", v); err != nil {
		return err
	}
	return r.replace(v)
}

const (
	collectFor = 10 * time.Second
	beatEvery  = 10 * time.Millisecond
)

// collecting measures the delay of a rank's heartbeats to another host, while its callers wait and its garbage collector runs in a loop.
func collecting(r *runner, n int) error {
	r.edit = func(a *RankArgs) {
		a.Tap, a.Beat, a.Limit, a.Wait, a.Late = true, beatEvery, setupLimit, collectFor, time.Minute
	}
	// The delays of heartbeats with the garbage collector, before it, and with it but without the machine's own stalls.
	var late, calm, own []int64
	st := watchStalls()
	defer st.end()
	err := r.runWorlds(n, 1, func(int) error {
		r.res.fault("gc")
		for _, m := range r.w.Live {
			if !r.wait(m, setupLimit) {
				return r.broken("P5", "%s did not exit", m.Name)
			}
		}
		st.end()
		for _, line := range r.w.Live[0].Lines() {
			if rest, ok := strings.CutPrefix(line, "beats "); ok {
				var beats []int64
				if err := json.Unmarshal([]byte(rest), &beats); err != nil {
					return err
				}
				for i := 2; i < len(beats); i++ { // beats[0] is when the garbage collection began
					d := max(0, beats[i]-beats[i-1]-int64(beatEvery))
					if beats[i-1] > beats[0] {
						late = append(late, d)
						own = append(own, max(0, d-st.in(beats[i]-d, beats[i])))
					} else {
						calm = append(calm, d)
					}
				}
			}
		}
		return nil
	}, nil)
	m, o := millis(late), millis(own)
	r.res.atLeast("heartbeats measured", 100, float64(m.Count), "")
	r.res.atMost("longest heartbeat delay, excluding stalls of a whole core", 5, o.Max, "ms")
	c := millis(calm)
	r.res.note("core stalls of %v or more: %d", stallFrom, len(st.all))
	r.res.note("heartbeat delay: p50 %.2f ms, p99 %.2f ms, longest %.2f ms; without garbage collection: %.2f, %.2f, %.2f ms (every %v, for %v each)",
		m.P50, m.P99, m.Max, c.P50, c.P99, c.Max, beatEvery, collectFor/2)
	return err
}

// collect is a rank's part of collecting. Rank 0's goroutines wait in a barrier and in receives, and in the second half of the time another
// one collects garbage. The other ranks arrive only at the end.
func (r *rank) collect() error {
	r.say("begins 0")
	if r.Rank != 0 {
		time.Sleep(r.Wait)
	}
	var wait sync.WaitGroup
	var began int64
	end := time.Now().Add(r.Wait)
	if r.Rank == 0 {
		for tag := range uint32(8) {
			wait.Go(func() { _ = r.w.Recv(r.ctx, pg.U8(make([]byte, 8)), r.Ranks-1, tag) })
		}
		wait.Go(func() {
			time.Sleep(r.Wait / 2)
			began = harness.Mono()
			for time.Now().Before(end) {
				runtime.GC()
			}
		})
	}
	if _, err := r.w.Barrier(r.ctx); err != nil {
		return err
	}
	if r.Rank == r.Ranks-1 {
		for tag := range uint32(8) {
			if err := r.w.Send(r.ctx, pg.U8(make([]byte, 8)), 0, tag); err != nil {
				return err
			}
		}
	}
	wait.Wait()
	if _, err := r.w.Barrier(r.ctx); err != nil {
		return err
	}
	if r.Rank == 0 {
		r.faults.mu.Lock()
		defer r.faults.mu.Unlock()
		b, err := json.Marshal(append([]int64{began}, r.faults.beats...))
		if err != nil {
			return err
		}
		r.say("beats %s", b)
	}
	return nil
}
