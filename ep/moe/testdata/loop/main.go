// Command loop is a rank of moe.Serve for the table of scenarios in bindings/python/tests/test_serving_rules.py.
// serving_loops.py in that folder describes its commands and files.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/ep/moe"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

const experts, hidden, slots = 12, 4, 5

var (
	folder, rank, layers = os.Getenv("FOLDER"), number("RANK"), number("LAYERS")
	timeout              = time.Duration(number("TIMEOUT")) * time.Second
	marks                = map[string]float32{"raise": -1, "crash": -2, "hang": -3}

	status       atomic.Pointer[elastic.Status]
	loads, steps atomic.Int64
)

func number(name string) int {
	n, _ := strconv.Atoi(os.Getenv(name))
	return n
}

func has(name string) bool {
	_, err := os.Stat(fmt.Sprintf("%s/%s.%d", folder, name, rank))
	return err == nil
}

func scale(layer, expert int) byte { return byte(1 + layer + expert) }

func load(_ context.Context, layer, expert int) ([]byte, error) {
	switch {
	case has("stuck"):
		time.Sleep(time.Hour)
	case has("slow"):
		time.Sleep(3 * timeout / time.Duration(4*layers))
	case has("unreadable"):
		return nil, errors.New("the storage is gone")
	}
	loads.Add(1)
	return []byte{scale(layer, expert)}, nil
}

func compute(_ int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
	x := ep.As[float32](rows.X.Data)
	switch {
	case slices.Contains(x, marks["raise"]) || has("broken"):
		return errors.New("a bad row")
	case slices.Contains(x, marks["crash"]):
		os.Exit(9)
	case slices.Contains(x, marks["hang"]):
		time.Sleep(time.Hour)
	}
	for i := range x {
		ep.As[float32](y.Data)[i] = x[i] * float32(weights[0][0])
	}
	return nil
}

// send gives one token to each of some experts, and checks the results.
func send(step moe.Step, layer int, chosen []int32, value float32) error {
	x, y := slices.Repeat([]float32{value}, hidden*len(chosen)), make([]float32, hidden*len(chosen))
	in := ep.Batch{X: pg.F32(x), Experts: chosen, Weights: slices.Repeat([]float32{1}, len(chosen))}
	if err := step(layer, in, &ep.Output{Y: y}); err != nil {
		return err
	}
	steps.Add(1)
	for i := range y {
		if y[i] != value*float32(scale(layer, int(chosen[i/hidden]))) {
			return errors.New("WRONG")
		}
	}
	return nil
}

func run(step moe.Step, words []string) (err error) {
	n, _ := strconv.Atoi(words[1])
	all := []int32{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11}
	switch words[0] {
	case "pass":
		for i := 0; i < n*layers && err == nil; i++ {
			err = send(step, i/n, all, float32(1+rand.IntN(9)))
		}
	case "busy", "repeat":
		for i := 0; err == nil && !has("rest"); i++ {
			err = send(step, map[string]int{"busy": i % layers}[words[0]], all, 1)
		}
	default:
		err = send(step, 0, []int32{int32(n)}, marks[words[0]])
	}
	return err
}

func answer(c net.Conn, w *pg.World, passes chan<- moe.Pass) {
	defer c.Close()
	line, _ := bufio.NewReader(c).ReadString('\n')
	words, reply := strings.Fields(line), map[string]any{}
	if words[0] == "state" {
		s := status.Load()
		active, _ := w.Active()
		reply["ready"] = s != nil && s.Missing == 0
		reply["settled"] = s != nil && !s.Busy && s.SurvivesRank
		reply["ranks"], reply["loads"], reply["steps"] = active.Len(), loads.Load(), steps.Load()
	} else {
		result := make(chan error)
		passes <- func(step moe.Step) { result <- run(step, words) }
		if err := <-result; err != nil {
			reply["error"] = err.Error()
		}
	}
	_ = json.NewEncoder(c).Encode(reply)
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	listener := must(net.Listen("unix", fmt.Sprintf("%s/%d", folder, os.Getpid())))
	w := must(pg.Join(ctx, pg.Config{
		Rank: rank, Size: number("WORLD_SIZE"), Rejoin: number("SERRY_REJOIN") == 1, Options: pg.Options{Timeout: timeout},
		Store: must(rendezvous.Open(ctx, "file://"+folder+"/store")), MetricsAddr: os.Getenv("SERRY_METRICS_ADDR"),
		HeartbeatLimit: 20 * time.Second,
	}))
	passes := make(chan moe.Pass)
	go func() {
		for {
			go answer(must(listener.Accept()), w, passes)
		}
	}()
	must(0, moe.Serve(ctx, w, moe.Model{
		Shape:   ep.Config{Experts: experts, TopK: 1, Hidden: hidden},
		Weights: elastic.Config{Layers: layers, Slots: slots, Load: load},
		Expert:  compute,
		Status:  func(s elastic.Status) { status.Store(&s) },
	}, passes))
}
