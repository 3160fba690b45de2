package chaos

import (
	"encoding/json"
	"log/slog"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/transport/rails"
)

// rdmaRun is what a run with --links rdma checks besides the histories.
type rdmaRun struct {
	packets uint64 // the packets that the devices had received before the run
	worlds  int    // the number of worlds that were checked for leaks
}

// startRDMA fails if the ranks could not use RDMA.
func startRDMA() (*rdmaRun, error) {
	set, err := rails.Open("rdma", "", slog.New(slog.DiscardHandler))
	set.Close()
	packets, _ := sysfs.ReceivedPackets()
	return &rdmaRun{packets: packets}, err
}

func (x *rdmaRun) report(res *Result) {
	res.note("worlds whose last rank was checked for leaked queue pairs and registrations: %d", x.worlds)
	if packets, counted := sysfs.ReceivedPackets(); counted {
		res.atLeast("packets that the RDMA devices received", 1, float64(packets-x.packets), "")
	}
}

// checkRDMALeaks has all ranks leave but the oldest, which has seen the most losses. It must then hold no queue pair, and no
// registration but its rails' own buffers.
func (r *runner) checkRDMALeaks() error {
	if slices.ContainsFunc(r.w.Live, func(m *Member) bool { return m.killed != 0 || m.Ended() }) {
		return nil
	}
	oldest := slices.MinFunc(r.w.Live, func(a, b *Member) int { return a.index - b.index })
	err := r.all([]int{oldest.Args.Rank}, func(m *Member) error {
		r.w.Record(m, history.Leave, true)
		if err := m.Tell("leave"); err != nil {
			return r.broken("", "%v", err)
		}
		if !r.wait(m, setupLimit) {
			return r.broken("P5", "%s did not leave", m.Name)
		}
		return nil
	})
	for deadline := time.Now().Add(r.scaled(hangLimit)); err == nil; err = r.sleep(50 * time.Millisecond) {
		answer, err := r.ask(oldest, "stats")
		if err != nil {
			return err
		}
		var h Holding
		if err := json.Unmarshal([]byte(answer), &h); err != nil {
			return err
		}
		// A rail keeps one small buffer and its staging buffers registered. The program's own registrations are all smaller than a staging
		// buffer.
		leaked := h.RDMA.Registrations - h.RDMA.Domains - int(h.RDMA.PinnedBytes/rails.StagingBytes)
		if h.RDMA.Conns == 0 && leaked == 0 {
			r.rdma.worlds++
			return nil
		}
		if time.Now().After(deadline) {
			return r.broken("", "%s has no peer left, and still holds %d queue pairs and %d registrations", oldest.Name, h.RDMA.Conns, leaked)
		}
	}
	return err
}

// scaled lengthens a wait in a run over RDMA, by the factor by which the run's deadline exceeds the default. An emulated machine needs
// both.
func (r *runner) scaled(d time.Duration) time.Duration {
	if r.rdma == nil {
		return d
	}
	return d * max(1, r.cfg.Deadline/Defaults().Deadline)
}
