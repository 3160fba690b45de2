package costs

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/topo"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec"
)

const (
	smallFrame = 128
	largeFrame = 256 << 10
	// stepLimit is the time limit of each step. It is long enough for two threads to be scheduled on busy cores.
	stepLimit = 10 * time.Millisecond
)

var errBusy = errors.New("the cores were busy")

// A meter takes many short samples of each cost, so that most are not interrupted.
type meter struct {
	measurement
	unpinned bool
	limit    time.Duration
	end      int64 // the deadline of the current step, as host.Nanotime
}

func measure() measurement { return measureOn(host.Allowed(), stepLimit) }

func measureOn(cores []int, limit time.Duration) measurement {
	m := &meter{limit: limit, unpinned: !pins()}
	c := &m.Costs
	here := host.Core()
	if !slices.Contains(cores, here) && len(cores) > 0 {
		here = cores[0]
	}
	there := neighbour(here, cores)
	m.step("copy and reduce", m.memory)
	m.step("hop", func() (err error) {
		c.Hop, err = m.storeLatency(here, there, 16, func() { host.Spin(1) })
		return err
	})
	m.step("switch", func() (err error) {
		c.Switch, err = m.storeLatency(here, here, 1, host.SchedYield)
		return err
	})
	m.tcp(here, there)
	return m.measurement
}

// neighbour returns the core in cores that a second rank would move to, or else any core other than here, or -1.
func neighbour(here int, cores []int) int {
	for _, t := range []topo.Topology{host.Topology(), nil} {
		for _, reach := range topo.Reaches {
			beyond := t.Beyond(nil, here, []int{here}, reach)
			if i := slices.IndexFunc(cores, func(c int) bool { return !slices.Contains(beyond, c) }); i >= 0 {
				return cores[i]
			}
		}
	}
	return -1
}

// step runs one measurement under the time limit, records why it failed, and reports whether it succeeded.
func (m *meter) step(what string, f func() error) bool {
	m.end = host.Nanotime() + int64(m.limit)
	err := f()
	m.Disturbed = m.Disturbed || m.late()
	if err != nil {
		m.Missing = append(m.Missing, fmt.Sprintf("%s not measured: %v", what, err))
	}
	return err == nil
}

func (m *meter) late() bool { return host.Nanotime() > m.end }

// sample times n calls of f, or as many as fit in the step, and returns the lower quartile, since disturbances only add time.
func (m *meter) sample(n int, f func() error) (ns float64, err error) {
	const least = 3 // the first call runs with cold caches
	times := make([]int64, 0, n)
	for len(times) < least || len(times) < n && !m.late() {
		begin := host.Nanotime()
		if err = f(); err != nil {
			break
		}
		times = append(times, max(host.Nanotime()-begin, 1))
	}
	if len(times) < least {
		return 0, err
	}
	slices.Sort(times)
	return float64(times[len(times)/4]), nil
}

func (m *meter) memory() error {
	n := int(min(max(host.Topology().CPU(host.Core()).L2.Bytes, 1<<20), 2<<20)) // two buffers of this size exceed the core's L2 cache
	mem, err := unix.Mmap(-1, 0, 2*n, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE|populate)
	if err != nil {
		return fmt.Errorf("mmap: %w", err)
	}
	clear(mem) // touch the pages, or they might all map the shared zero page
	ns, _ := m.sample(6, func() error { vec.Copy(mem[:n], mem[n:]); return nil })
	m.Costs.Copy = ns / float64(n)
	n = len(mem) / 3 &^ 4095
	srcs := [][]byte{mem[n : 2*n], mem[2*n : 3*n]}
	ns, _ = m.sample(6, func() error { vec.Reduce(mem[:n], srcs, dtype.F32, dtype.Sum, 2); return nil })
	m.Costs.Reduce = ns / float64(2*n)
	return unix.Munmap(mem)
}

// pingPong returns the time of ping on core here, while pong answers on core there, which may be the same.
func (m *meter) pingPong(here, there int, ping, pong func() error) (ns float64, err error) {
	const samples = 24
	if there < 0 || runtime.GOMAXPROCS(0) < 2 {
		return 0, errors.New("this process may use one core only")
	}
	var threads sync.WaitGroup
	err = errors.New("a thread cannot choose its core")
	started := make(chan struct{})
	threads.Go(func() {
		defer bug.Caught()
		close(started)
		on(there, func() {
			for i := 0; i < samples && pong() == nil; i++ {
			}
		})
	})
	<-started
	// The other thread may be queued behind this one, which is about to spin.
	on(here, func() { host.SchedYield(); ns, err = m.sample(samples, ping) })
	threads.Wait()
	// If a third thread competes for a core, each answer is a time slice late, and the result is useless.
	if err == nil && ns > float64(m.limit)/samples {
		return 0, errBusy
	}
	return ns, err
}

// storeLatency returns the time until one thread sees another's store. Each sample consists of trips round trips.
func (m *meter) storeLatency(here, there, trips int, pause func()) (float64, error) {
	lines := new([3]struct {
		atomic.Uint64
		_ [host.LineBytes - 8]byte
	})
	play := func(mine, theirs *atomic.Uint64, behind uint64) func() error {
		return func() error {
			for range trips {
				// Read the clock rarely when spinning, because that takes about as long as a hop. Read it after every yield, which may take
				// a time slice.
				for i, n := 1, mine.Load()+behind; theirs.Load() < n; i++ {
					pause()
					if (here == there || i%64 == 0) && m.late() {
						return errBusy
					}
				}
				mine.Add(1)
			}
			return nil
		}
	}
	a, b := &lines[1].Uint64, &lines[2].Uint64
	ns, err := m.pingPong(here, there, play(a, b, 0), play(b, a, 1))
	return ns / float64(2*trips), err
}

// tcp measures a loopback connection. One thread on both ends measures the CPU cost per message and per byte, and two threads measure the
// latency.
func (m *meter) tcp(here, there int) {
	a, b, err := connection()
	if !m.step("message, byte and latency", func() error { return err }) {
		return
	}
	defer unix.Close(a)
	defer unix.Close(b)
	c, buf := &m.Costs, make([]byte, 2*largeFrame)
	out, in := buf[:largeFrame], buf[largeFrame:]
	clear(buf)
	if !m.step("message, byte and latency", func() error {
		ns, err := m.sample(16, func() error { // send in both directions, so that the data carries the ACKs
			return errors.Join(m.move(a, out[:smallFrame], b, in[:smallFrame]), m.move(b, out[:smallFrame], a, in[:smallFrame]))
		})
		c.Message = ns / 2
		return err
	}) {
		return
	}
	m.step("latency", func() error {
		ns, err := m.pingPong(here, there,
			func() error { return m.move(a, out[:smallFrame], a, out[:smallFrame]) },
			func() error {
				if err := m.move(b, nil, b, in[:smallFrame]); err != nil {
					return err
				}
				return m.move(b, in[:smallFrame], b, nil)
			})
		if err == nil {
			c.Latency = max(ns/2-c.Message, c.Hop, 1) // a frame can arrive before its send has returned
		}
		return err
	})
	m.step("byte", func() error {
		ns, err := m.sample(7, func() error { return m.move(a, out, b, in) })
		c.Byte = max(ns-c.Message, ns/2) / largeFrame
		return err
	})
}

// move sends out on socket to and receives in on socket from, by polling. It times out only while it makes no progress.
func (m *meter) move(to int, out []byte, from int, in []byte) error {
	for len(out)+len(in) > 0 {
		var sent, got int
		var err error
		if len(out) > 0 {
			sent, err = unix.SendmsgN(to, out, nil, nil, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL)
		}
		if len(in) > 0 && (err == nil || err == unix.EAGAIN) {
			got, err = unix.Read(from, in)
		}
		if err != nil && err != unix.EAGAIN && err != unix.EINTR {
			return fmt.Errorf("TCP over loopback: %w", err)
		}
		if sent <= 0 && got <= 0 {
			if m.late() {
				return errBusy
			}
			if m.unpinned { // the other end may be waiting for this core
				host.SchedYield()
			}
		}
		out, in = out[max(sent, 0):], in[max(got, 0):]
	}
	return nil
}
