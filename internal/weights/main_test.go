package weights

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/transfer"
)

const (
	rows, columns = 1200, 1024
	limit         = time.Minute
)

var ctx = context.Background()

func TestMain(m *testing.M) { harness.Main(m, map[string]harness.Program{"holder": failingHolder}) }

// part returns a slice of the matrix, and the tensors that every node has.
func part(row, column, height, width int) []rollout.Slice {
	return []rollout.Slice{
		{Name: "matrix", Type: "bfloat16", ElementBytes: 2, Shape: []int{rows, columns}, Box: rollout.NewBox([]int{row, column}, []int{height, width})},
		{Name: "scale", Type: "float32", ElementBytes: 4, Box: rollout.NewBox(nil, nil)},
		{Name: "empty", Type: "int8", ElementBytes: 1, Shape: []int{0, 3}, Box: rollout.NewBox(nil, []int{0, 3})},
	}
}

var all = part(0, 0, rows, columns)

// contents returns the slices of a version. Each changes 1 % of the elements, and those from 100 on are another model.
func contents(list []rollout.Slice, version uint64) [][]byte {
	matrix := make([]byte, 2*rows*columns)
	source := rand.NewChaCha8([32]byte{byte(version / 100)})
	_, _ = source.Read(matrix)
	for range version % 100 * rows * columns / 100 {
		matrix[source.Uint64()%uint64(len(matrix))]++
	}
	b, data := list[0].Box, []byte{}
	for row := b.Lo[0]; row < b.Hi[0]; row++ {
		data = append(data, matrix[2*(row*columns+b.Lo[1]):2*(row*columns+b.Hi[1])]...)
	}
	return [][]byte{data, {byte(version), 0, 0, 0}, {}}
}

func config(t *testing.T, peers ...string) Config {
	e, err := transfer.Open(ctx, transfer.Config{Links: "tcp"})
	require.NoError(t, err)
	t.Cleanup(func() { _ = e.Close() })
	return Config{Engine: e, Peers: peers, Stall: limit}
}

func (n *node) addr() string { return n.Engine.Addr() }

// intercept calls f with the number of each request for a box, before the node answers it.
func (n *node) intercept(f func(count int64)) *atomic.Int64 {
	count := new(atomic.Int64)
	engineport.Handle(n.Engine, func(ctx context.Context, request []byte) ([]byte, error) {
		if request[0] == rollout.AskBox {
			f(count.Add(1))
		}
		return n.answer(ctx, request)
	})
	return count
}

func trainer(t *testing.T, list []rollout.Slice, rank, ranks int, peers ...string) *Publisher {
	p, err := NewPublisher(config(t, peers...), list, rank, ranks, "")
	require.NoError(t, err)
	t.Cleanup(p.Close)
	return p
}

func publish(p *Publisher, number, version uint64) error {
	for i, data := range contents(p.pieces.Slices, version) {
		if err := p.Write(i, data); err != nil {
			return err
		}
	}
	return p.Publish(ctx, number)
}

type worker struct {
	*Receiver
	t    *testing.T
	list []rollout.Slice
	data [][]byte
}

func start(t *testing.T, cfg Config, list []rollout.Slice) *worker {
	w := &worker{t: t, list: all}
	var err error
	if list != nil {
		w.list, w.data = list, contents(list, 0)
	}
	w.Receiver, err = NewReceiver(cfg, list, w.data)
	require.NoError(t, err)
	t.Cleanup(w.Close)
	return w
}

func (w *worker) stage(number uint64) error {
	_, err := w.Fetch(ctx, number, limit)
	return cmp.Or(err, w.Wait(ctx))
}

// update fetches a version and switches alone, and returns the share of the bytes that have arrived for that.
func (w *worker) update(number, want uint64) float64 {
	w.t.Helper()
	require.NoError(w.t, w.stage(number))
	s := w.Status()
	require.NoError(w.t, w.Switch(s.Vote, nil))
	w.has(want)
	return float64(s.Received) / float64(s.Total)
}

func (w *worker) has(version uint64) {
	w.t.Helper()
	for i, want := range contents(w.list, version) {
		var got []byte
		if w.data != nil {
			got = w.data[i]
		} else {
			got = make([]byte, len(want))
			require.NoError(w.t, w.Read((i+1)%3, got)) // in the order of their names
		}
		require.True(w.t, string(want) == string(got), "%s is not of version %d", w.list[i].Name, version)
	}
}

// failingHolder sends itself a signal at the third request for a box, of version 1 as a worker or of version 2 as a trainer.
func failingHolder(args []string, out io.Writer) error {
	e, err := transfer.Open(ctx, transfer.Config{Links: "tcp"})
	if err != nil {
		return err
	}
	signal, _ := strconv.Atoi(args[1])
	fail := func(count int64) {
		if count >= 3 {
			_ = syscall.Kill(os.Getpid(), syscall.Signal(signal))
			select {}
		}
	}
	cfg := Config{Engine: e, Peers: args[2:], Stall: limit}
	if args[0] == "worker" {
		r, _ := NewReceiver(cfg, nil, nil)
		r.intercept(fail)
		if _, err = r.Fetch(ctx, 1, limit); err == nil {
			err = r.Wait(ctx)
		}
	} else {
		p, _ := NewPublisher(cfg, all, 0, 1, "")
		p.intercept(fail)
		err = publish(p, 2, 102)
	}
	if err == nil {
		fmt.Fprintln(out, "ready")
		time.Sleep(limit)
	}
	return err
}

func spawn(t *testing.T, role string, signal syscall.Signal, peer string) *harness.Proc {
	p := harness.Start(t, role, "holder", strings.Fields(fmt.Sprint(role, " ", int(signal), " ", peer)))
	_, err := p.Line("ready", limit)
	require.NoError(t, err)
	return p
}
