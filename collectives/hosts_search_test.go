package collectives

import (
	"bytes"
	"fmt"
	"hash/maphash"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"
)

// This search visits every order in which the ranks of several hosts run an exchange, and in which their frames arrive.
// A rank runs until it sleeps, and only a wake ends its sleep, so a lost wake leaves it stuck. In every state, each rank in
// turn also dies, and is stopped. Its frames in flight are then lost, as if it had not come to send them.
// `serry sim` interleaves the single accesses to shared memory.

type hostsConfig struct {
	hosts  []int // by rank
	offers bool  // the gateways have offered themselves, as after a version's first operation
	asks   int   // how many ranks may lose their patience without a fault
	aloof  []int // ranks of the first host that have a control block of their own, and share memory only with each other
	limit  int   // the most states to visit, for a search that is too large to finish; 0: no limit

	arenas [][]byte // each replay reuses them
}

type hostsWorld struct {
	hostsConfig
	ranks []*hostsRank
	wire  [][]device.Frame // by from*n+to
}

// hostsRank is a rank, and its Memory.
type hostsRank struct {
	machine
	w       *hostsWorld
	rank    int
	arena   []byte
	comm    *Comm
	op      Op
	got     [][]byte
	now     time.Duration
	bits    uint32 // not 0 while it sleeps
	done    bool
	stopped bool
}

func (x *hostsRank) Now() time.Duration                        { return x.now }
func (x *hostsRank) Rand() uint32                              { return 0 }
func (x *hostsRank) Wait(w Word32, is uint32, d time.Duration) { x.WaitBits(w, is, ^uint32(0), d) }
func (x *hostsRank) Wake(w Word32)                             { x.WakeBits(w, ^uint32(0)) }
func (x *hostsRank) WaitBits(w Word32, is, bits uint32, _ time.Duration) {
	if w.Load() == is {
		x.bits = bits
	}
}

func (x *hostsRank) WakeBits(_ Word32, bits uint32) {
	for _, y := range x.w.ranks {
		if x.w.block(y.rank) == x.w.block(x.rank) && y.bits&bits != 0 {
			y.bits = 0
		}
	}
}

// part is the same for all receivers, except that the first and the last rank have rows for each other.
func (w *hostsWorld) part(from, to int) []byte {
	if last := len(w.hosts) - 1; from+to == last && from*to == 0 {
		return bytes.Repeat([]byte{byte(100 + from)}, 32)
	}
	return bytes.Repeat([]byte{byte(from)}, 16)
}

func (w *hostsWorld) members(rank, without int) (ms []Member) {
	for q, y := range w.ranks {
		m := Member{Rank: q, Slot: q, Inc: 1, Host: uint64(w.hosts[q])}
		if w.block(q) == w.block(rank) {
			m.Arena = y.arena
		}
		m.Send = func(f *device.Frame) error {
			link := &w.wire[rank*len(w.ranks)+q]
			*link = append(*link, device.Frame{Header: f.Header, Payload: slices.Clone(f.Payload)})
			return nil
		}
		if q != without {
			ms = append(ms, m)
		}
	}
	return ms
}

// block identifies a rank's control block. Ranks share memory if they have the same one.
func (cfg hostsConfig) block(rank int) int {
	if slices.Contains(cfg.aloof, rank) {
		return slices.Max(cfg.hosts) + 1
	}
	return cfg.hosts[rank]
}

func (cfg hostsConfig) shape() Shape {
	return Shape{Size: len(cfg.hosts), SlotBytes: 256, Depth: 1, Lanes: 2}
}

// replay builds the state that follows some events.
func (cfg hostsConfig) replay(path []int) *hostsWorld {
	n := len(cfg.hosts)
	w, shape := &hostsWorld{hostsConfig: cfg, wire: make([][]device.Frame, n*n)}, cfg.shape()
	var all []int
	words := map[int][]byte{}
	for r := range cfg.hosts {
		host := cfg.block(r)
		w.ranks, all = append(w.ranks, &hostsRank{w: w, rank: r, now: 1, arena: cfg.arenas[r]}), append(all, r)
		clear(cfg.arenas[r][firstArea:][:areaHeader+shape.stagingStride()])
		words[host] = cfg.arenas[n+host][:wordIndex+wordEntry]
		clear(words[host][:8])
		clear(words[host][wordIndex:])
	}
	for r, x := range w.ranks {
		a := &Arena{mem: x.arena, reserve: func(int) error { return nil }, Memory: x}
		c := Config{Group: 5, Rank: r, Slots: all, Arena: a, Words: words[cfg.block(r)], Shape: shape}
		x.comm, _ = New(c, 1, 0, w.members(r, -1))
		x.op.Call = Call{Kind: Exchange, Fill: func(to int, dst []byte) { copy(dst, w.part(r, to)) }}
		x.op.Take = func(parts [][]byte) error { x.got = slices.Clone(parts); return nil }
		for to := range n {
			x.op.InParts = append(x.op.InParts, len(w.part(r, to)))
		}
		_ = x.comm.Start(&x.op, 1, x.comm.Current())
		if cfg.offers {
			x.comm.gateway.offer(x.comm.Current())
		}
	}
	for link := range w.wire {
		w.deliver(link)
	}
	for _, event := range path {
		w.do(event)
	}
	return w
}

func (x *hostsRank) step() (moved bool) {
	st := x.comm.Step(&x.op, true)
	if st == Moved {
		x.comm.Restart(&x.op)
	}
	x.done = st == Done
	for r, part := range x.got {
		x.got[r] = slices.Clone(part)
	}
	return st != Blocked
}

func (x *hostsRank) run() bool {
	if x.done || x.stopped || x.bits != 0 {
		return false
	}
	for !x.done && x.bits == 0 {
		x.comm.Sleep(time.Second, x.step)
	}
	return true
}

func (x *hostsRank) losePatience() bool {
	x.now, x.bits = x.now+time.Hour, 0
	return x.run()
}

func (w *hostsWorld) deliver(link int) bool {
	from, to := w.ranks[link/len(w.ranks)], w.ranks[link%len(w.ranks)]
	if len(w.wire[link]) == 0 || from.stopped || to.stopped {
		return false
	}
	f := w.wire[link][0]
	w.wire[link] = w.wire[link][1:]
	to.comm.Frame(from.rank, &f)
	return true
}

// do takes an event, and reports whether it was possible. The events are: a rank runs, a link delivers, a rank asks.
func (w *hostsWorld) do(event int) bool {
	switch n := len(w.ranks); {
	case event < n:
		return w.ranks[event].run()
	case event < n+n*n:
		return w.deliver(event - n)
	case w.asks > 0 && w.ranks[event%n].bits != 0:
		w.asks--
		return w.ranks[event%n].losePatience()
	}
	return false
}

func (w *hostsWorld) settle() {
	for moved := true; moved; {
		moved = false
		for event := range len(w.ranks) + len(w.wire) {
			moved = w.do(event) || moved
		}
	}
}

func (w *hostsWorld) hash(seed maphash.Seed) uint64 {
	var h maphash.Hash
	h.SetSeed(seed)
	for _, x := range w.ranks {
		_, _ = h.Write(x.arena[firstArea:][:areaHeader+countsOffset+16*len(w.ranks)+w.shape().boardBytes()])
		c := x.comm
		maphash.WriteComparable(&h, [...]any{x.op.agreement, x.op.sentTo, x.done, x.bits, c.control.Load(), c.waker.asleep.Load()})
		maphash.WriteComparable(&h, [...]uint64{c.askedFor.Load(), uint64(c.waker.waiters.Load() & 1)})
		for _, p := range c.Current().remotes {
			k := x.op.key().from(p.Rank)
			_, holds := c.inbox.holds[k]
			maphash.WriteComparable(&h, [...]any{c.inbox.parts[k] != nil, holds, p.asked.Load(), p.done.Load()})
		}
	}
	for link, frames := range w.wire {
		for _, f := range frames {
			maphash.WriteComparable(&h, [...]any{link, f.Header, string(f.Payload)})
		}
	}
	return h.Sum64()
}

// agreed returns an error unless all running ranks have completed in one version, with its members' parts.
func (w *hostsWorld) agreed() error {
	running := slices.DeleteFunc(slices.Clone(w.ranks), func(x *hostsRank) bool { return x.stopped })
	for _, x := range running {
		if !x.done || x.op.Ver.Epoch != running[0].op.Ver.Epoch {
			return fmt.Errorf("rank %d: done %v in epoch %d: %+v", x.rank, x.done, x.op.Ver.Epoch, x.op.agreement)
		}
		for _, from := range x.op.Ver.Ranks.Slots() {
			if !bytes.Equal(x.got[from], w.part(from, x.rank)) {
				return fmt.Errorf("rank %d has %v from rank %d", x.rank, x.got[from], from)
			}
		}
	}
	return nil
}

func (w *hostsWorld) survivesDeathOf(dead int) error {
	w.ranks[dead].stopped = true
	w.settle()
	cut := uint64(0)
	for _, x := range slices.Delete(slices.Clone(w.ranks), dead, dead+1) {
		for _, seq := range x.comm.CloseWord(2, func(r int) bool { return r != dead }) {
			cut = max(cut, seq)
		}
	}
	for _, x := range slices.Delete(slices.Clone(w.ranks), dead, dead+1) {
		x.comm.Install(2, cut, w.members(x.rank, dead), "")
		w.settle()
	}
	return w.agreed()
}

// blamesOnly stops a rank. Once the others have asked, they must wait only for it, and for ranks that lack its part.
func (w *hostsWorld) blamesOnly(stopped int) error {
	w.ranks[stopped].stopped = true
	for range 3 {
		w.settle()
		for _, x := range w.ranks {
			x.losePatience()
		}
	}
	w.settle()
	waiting, blamed := false, false
	for _, x := range w.ranks {
		if x.done || x.stopped {
			continue
		}
		missing := x.comm.Missing(1, 1, 0)
		waiting, blamed = true, blamed || missing.Has(stopped)
		for _, r := range missing.Slots() {
			if r != stopped && w.ranks[r].op.held > 0 || x.op.held == 0 && r != stopped {
				return fmt.Errorf("rank %d waits for rank %d", x.rank, r)
			}
		}
	}
	if waiting && !blamed {
		return fmt.Errorf("ranks wait, but none for rank %d", stopped)
	}
	w.ranks[stopped].stopped = false
	w.settle()
	return w.agreed()
}

// search tries the faults in every so many states.
func (cfg hostsConfig) search(t *testing.T, faultsEvery int) {
	seed, n := maphash.MakeSeed(), len(cfg.hosts)
	for range 2 * n {
		cfg.arenas = append(cfg.arenas, make([]byte, dirBytes+cfg.shape().Bytes()))
	}
	seen, ends := map[uint64]bool{}, 0
	for open, visited := [][]int{nil}, 0; len(open) > 0 && (cfg.limit == 0 || visited < cfg.limit); visited++ {
		path := open[len(open)-1]
		open = open[:len(open)-1]
		for rank := 0; visited%faultsEvery == 0 && rank < n; rank++ {
			require.NoError(t, cfg.replay(path).survivesDeathOf(rank), "rank %d dies after %v", rank, path)
			require.NoError(t, cfg.replay(path).blamesOnly(rank), "rank %d is stopped after %v", rank, path)
		}
		w, last := cfg.replay(path), true
		for event := range 2*n + n*n {
			if !w.do(event) {
				continue
			}
			if key := w.hash(seed); !seen[key] {
				seen[key], open = true, append(open, append(slices.Clone(path), event))
			}
			w, last = cfg.replay(path), last && event >= n+n*n
		}
		if last {
			ends++
			require.NoError(t, w.agreed(), "after %v", path)
		}
	}
	t.Logf("%d states, %d ends", len(seen), ends)
	require.Greater(t, len(seen), 1000)
}

func TestEveryOrderOfAnExchangeByHost(t *testing.T) {
	long.Slow(t)
	faultsEvery := 16
	configs := map[string]hostsConfig{"three ranks and two": {hosts: []int{0, 0, 0, 1, 1}, offers: true}}
	if full {
		faultsEvery = 1
		configs["an ask"] = hostsConfig{hosts: []int{0, 0, 0, 0, 1}, offers: true, asks: 1, limit: 5000}
		configs["no offers yet"] = hostsConfig{hosts: []int{0, 0, 0, 0, 1}, limit: 5000}
		configs["a split host"] = hostsConfig{hosts: []int{0, 0, 0, 0, 1}, offers: true, aloof: []int{1}, limit: 5000}
	}
	for name, cfg := range configs {
		t.Run(name, func(t *testing.T) { cfg.search(t, faultsEvery) })
	}
}

// A member may send anything in the frames that pass through a gateway.
func FuzzGatewayFrames(f *testing.F) {
	cfg := hostsConfig{hosts: []int{0, 0, 0, 1, 1}, offers: true}
	for range 2 * len(cfg.hosts) {
		cfg.arenas = append(cfg.arenas, make([]byte, dirBytes+cfg.shape().Bytes()))
	}
	for kind := range uint8(3) {
		f.Add(kind, uint8(flagAsk), uint8(0), uint64(1), bytes.Repeat([]byte{255}, 8+callBytes+16))
	}
	f.Fuzz(func(t *testing.T, kind, flags, phase uint8, seq uint64, payload []byte) {
		w := cfg.replay(nil)
		frame := device.Frame{Payload: payload, Header: wire.Header{Flags: flags, Phase: phase, Version: 1, Seq: seq, Inc: 1}}
		frame.Kind = []wire.Kind{wire.KindSummary, wire.KindHold, wire.KindDone}[kind%3]
		for _, x := range w.ranks[:3] {
			x.comm.Frame(3, &frame)
		}
		for _, x := range w.ranks[:3] {
			require.NotEqual(t, Done, x.comm.Step(&x.op, true), "rank 4 has sent nothing")
		}
	})
}
