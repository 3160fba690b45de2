package bench

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
)

//go:embed peers/transfer.py
var pythonWorker string

// workerTimeout is how long a worker may take for one command.
const workerTimeout = 2 * time.Minute

// worker is a child process that answers line-based commands, such as those described in transfer_worker.go.
type worker struct {
	*harness.Proc
	addr string
	read int // the number of its output lines that next has consumed
}

// next waits for the next line that begins with word, and returns its other words.
func (w *worker) next(word string) (rest []string, err error) {
	at, err := w.Find(w.read, workerTimeout, func(line string) bool {
		rest = strings.Fields(line)
		return len(rest) > 0 && rest[0] == word
	})
	if err != nil {
		return nil, err
	}
	w.read = at + 1
	return rest[1:], nil
}

func (w *worker) checksum(order string, s batchShape) (string, error) {
	if err := w.Tell("%s %d %d", order, s.Entries, s.Size); err != nil {
		return "", err
	}
	sum, err := w.next("done")
	return strings.Join(sum, ""), err
}

// engineKind says how to start the workers of one contestant.
type engineKind struct {
	name      string
	python    string // the Python to run, or empty for the Go worker
	links     string
	allocated bool // the engine allocates the memory
}

// enginePair is an initiator and a target.
type enginePair struct {
	engineKind
	initiator, target *worker
	cancel            context.CancelFunc
}

// placement is where a worker runs. The zero value is loopback on this host.
type placement struct {
	host    *harness.Host
	listen  []string
	devices string // SERRY_RDMA_DEVICES
}

func startPair(ctx context.Context, o Options, kind engineKind, bytes int, places [2]placement) (_ *enginePair, err error) {
	p := &enginePair{engineKind: kind}
	ctx, p.cancel = context.WithCancel(ctx)
	defer func() {
		if err != nil {
			p.close()
		}
	}()
	for i, w := range []**worker{&p.initiator, &p.target} {
		argv := []string{kind.python, "-c", pythonWorker, strconv.Itoa(bytes), strconv.FormatBool(kind.allocated)}
		if kind.python == "" {
			a := rankArgs{Program: "transfer", Rank: i, Links: kind.links, Bytes: bytes, Listen: "127.0.0.1", Profile: o.Profile, Allocated: kind.allocated}
			if places[i].host != nil {
				a.Listen = strings.Join(places[i].listen, ",")
			}
			text, _ := json.Marshal(a)
			argv = append(slices.Clone(o.Self), string(text))
		}
		cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
		cmd.Env = o.environ("SERRY_LINKS="+kind.links, "SERRY_TRANSFER_METRICS_ADDR=")
		if places[i].devices != "" {
			cmd.Env = append(cmd.Env, "SERRY_RDMA_DEVICES="+places[i].devices)
		}
		if places[i].host != nil {
			places[i].host.In()(cmd)
		}
		proc, err := harness.Spawn(kind.name+" "+[]string{"initiator", "target"}[i], cmd)
		if err != nil {
			return nil, err
		}
		*w = &worker{Proc: proc}
		addr, err := (*w).next("ready")
		if err != nil {
			return nil, err
		}
		(*w).addr = strings.Join(addr, "")
	}
	return p, nil
}

func (p *enginePair) close() {
	workers := slices.DeleteFunc([]*worker{p.initiator, p.target}, func(w *worker) bool { return w == nil })
	for _, w := range workers {
		if p.python == "" && w.Tell("end") == nil {
			_, _ = w.Wait(2 * time.Second)
		}
	}
	p.cancel()
	for _, w := range workers {
		<-w.Done()
	}
}

// turn runs batches for about duration, checks that their bytes have arrived, and returns their times. It calls meanwhile, unless
// that is nil, when the first timed batch begins.
func (p *enginePair) turn(r *Result, s batchShape, duration time.Duration, meanwhile func() error) ([]time.Duration, error) {
	source, destination := p.initiator, p.target
	if s.Op == "read" {
		source, destination = destination, source
	}
	want, err := source.checksum("fill", s)
	if err == nil {
		err = p.initiator.Tell("run %s %s %d %d %d", p.target.addr, s.Op, s.Entries, s.Size, duration)
	}
	if err == nil {
		_, err = p.initiator.next("begun")
	}
	if err == nil && meanwhile != nil {
		err = meanwhile()
	}
	if err != nil {
		return nil, err
	}
	words, err := p.initiator.next("done")
	if err != nil {
		return nil, err
	}
	times := make([]time.Duration, len(words))
	for i, word := range words {
		n, _ := strconv.ParseInt(word, 10, 64)
		times[i] = time.Duration(n)
	}
	if s.Op == opMemcpy {
		return times, nil
	}
	got, err := destination.checksum("sum", s)
	if err == nil && got != want {
		r.violate("%s, %v: the destination differs from the source", p.name, s)
	}
	return times, err
}

// peakMemory returns the sum of both workers' largest resident sizes so far, in bytes.
func (p *enginePair) peakMemory() (total int64, err error) {
	for _, w := range []*worker{p.initiator, p.target} {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", w.Pid()))
		if err != nil {
			return 0, err
		}
		var kib int64
		_, rest, _ := strings.Cut(string(status), "VmHWM:")
		if _, err := fmt.Sscan(rest, &kib); err != nil {
			return 0, fmt.Errorf("the peak memory of %s: %w", w.Name, err)
		}
		total += kib << 10
	}
	return total, nil
}
