package bench

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
)

//go:embed peers/store.py
var pythonStoreWorker string

const mooncakeName = "Mooncake"

// storeKind says how to start the processes of one contestant.
type storeKind struct {
	name   string
	python string // the Python to run, or empty for the Go worker
	master string // the path of Mooncake's master, or empty for serry's
	links  string // SERRY_LINKS, unless empty
}

var goStore = storeKind{name: "serry, Go"}

// storePool is a master and the workers that use it.
type storePool struct {
	storeKind
	o       Options
	ctx     context.Context
	cancel  context.CancelFunc
	oneCore bool   // confine the master to one core
	dir     string // the master's state directory
	addr    string
	random  bool            // the master places each object by itself
	hosts   []*harness.Host // unless nil, one for each process
	master  *harness.Proc
	client  *worker
	procs   []*harness.Proc
}

// newPool returns a pool without processes. The caller closes it.
func (s *storeRun) newPool(kind storeKind) *storePool {
	p := &storePool{storeKind: kind, o: s.o, addr: "127.0.0.1:0"}
	p.ctx, p.cancel = context.WithCancel(s.ctx)
	return p
}

// start starts the master, and a client with a buffer of the given size. The pool's memory is in the client's process if own is set, and
// otherwise in another.
func (p *storePool) start(memory int64, own bool, buffer int) (err error) {
	if err := p.startMaster(); err != nil {
		return err
	}
	if !own {
		if _, err := p.startWorker("owner", memory, 4096); err != nil {
			return err
		}
		memory = 0
	}
	p.client, err = p.startWorker("client", memory, buffer)
	return err
}

func (p *storePool) spawn(role string, argv []string, env ...string) (*worker, error) {
	cmd := exec.CommandContext(p.ctx, argv[0], argv[1:]...)
	cmd.Env = append(p.o.environ("SERRY_TRANSFER_METRICS_ADDR="), env...)
	if p.links != "" {
		cmd.Env = append(cmd.Env, "SERRY_LINKS="+p.links)
	}
	var options []harness.Option
	if p.hosts != nil {
		options = append(options, p.hosts[len(p.procs)].In())
	} else { // the thread that starts a process on a host ends at once, which would count as its parent's death
		cmd.SysProcAttr = serverAttributes()
	}
	proc, err := harness.Spawn(p.name+" "+role, cmd, options...)
	if err != nil {
		return nil, err
	}
	p.procs = append(p.procs, proc)
	return &worker{Proc: proc}, nil
}

func (p *storePool) self(a rankArgs) []string {
	a.Profile = p.o.Profile
	text, _ := json.Marshal(a)
	return append(slices.Clone(p.o.Self), string(text))
}

// startMaster starts the master, at the same address as before if it has had one.
func (p *storePool) startMaster() error {
	if p.storeKind.master != "" {
		return p.startMooncakeMaster()
	}
	argv, env := p.self(rankArgs{Program: "store-master", Listen: p.addr, Dir: p.dir, Random: p.random}), []string(nil)
	if p.oneCore {
		env = []string{"GOMAXPROCS=1"}
		cores := strings.FieldsFunc(allowedCores(), func(r rune) bool { return r < '0' || r > '9' })
		if _, err := exec.LookPath("taskset"); err == nil && len(cores) > 0 {
			argv = append([]string{"taskset", "-c", cores[len(cores)-1]}, argv...)
		}
	}
	w, err := p.spawn("master", argv, env...)
	if err != nil {
		return err
	}
	addr, err := w.next("ready")
	p.master, p.addr = w.Proc, strings.Join(addr, "")
	return err
}

// startMooncakeMaster starts Mooncake's master. It picks free ports itself, because that master cannot report the ones it gets.
func (p *storePool) startMooncakeMaster() error {
	var listeners [2]net.Listener
	var ports [2]int
	for i := range listeners {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		defer l.Close()
		listeners[i], ports[i] = l, l.Addr().(*net.TCPAddr).Port
	}
	_, _ = listeners[0].Close(), listeners[1].Close()
	w, err := p.spawn("master", []string{p.storeKind.master, "--rpc_address=127.0.0.1", "--metrics_host=127.0.0.1",
		fmt.Sprint("--rpc_port=", ports[0]), fmt.Sprint("--metrics_port=", ports[1])})
	if err != nil {
		return err
	}
	p.master, p.addr = w.Proc, fmt.Sprint("127.0.0.1:", ports[0])
	for end := time.Now().Add(workerTimeout); !w.Ended() && time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if c, err := net.DialTimeout("tcp", p.addr, time.Second); err == nil {
			return c.Close()
		}
	}
	return fmt.Errorf("%s did not listen on %s: %s", w.Name, p.addr, w.Stderr())
}

func (p *storePool) startWorker(role string, memory int64, buffer int) (*worker, error) {
	argv := []string{p.python, "-c", pythonStoreWorker, p.addr, fmt.Sprint(memory), strconv.Itoa(buffer)}
	if p.python == "" {
		argv = p.self(rankArgs{Program: "store", Rank: len(p.procs), Listen: p.addr, Arena: memory, Bytes: buffer})
	}
	w, err := p.spawn(role, argv)
	if err == nil {
		_, err = w.next("ready")
	}
	return w, err
}

func (p *storePool) close() {
	for _, proc := range slices.Backward(p.procs) {
		if p.o.Profile != "" && p.python == "" && proc.Tell("end") == nil {
			_, _ = proc.Wait(2 * time.Second)
		}
	}
	p.cancel()
	for _, proc := range p.procs {
		<-proc.Done()
	}
	p.procs = nil
}

// order sends the client a command, and returns the times in its answer. It records a violation if the client has read a wrong value.
func (p *storePool) order(r *Result, format string, a ...any) ([]time.Duration, error) {
	if err := p.client.Tell(format, a...); err != nil {
		return nil, err
	}
	return p.answer(r, p.client, fmt.Sprintf(format, a...))
}

// answer is the second half of order, for any worker.
func (p *storePool) answer(r *Result, w *worker, order string) ([]time.Duration, error) {
	words, err := w.next("done")
	if err != nil {
		return nil, err
	}
	if len(words) == 0 || words[0] != "right" {
		r.violate("%s, %s: a value differs from what was put", p.name, order)
	}
	var times []time.Duration
	for _, word := range words {
		if n, err := strconv.ParseInt(word, 10, 64); err == nil {
			times = append(times, time.Duration(n))
		}
	}
	return times, nil
}

// fill puts the given number of small objects. It splits the work, so that each command ends well within the worker's timeout.
func (p *storePool) fill(r *Result, objects int) error {
	for first := 0; first < objects; first += 50_000 {
		if _, err := p.order(r, "fill %d %d", first, min(50_000, objects-first)); err != nil {
			return err
		}
	}
	return nil
}
