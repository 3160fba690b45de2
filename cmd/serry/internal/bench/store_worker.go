package bench

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

// A worker of serry bench store contributes memory, registers one buffer, and prints "ready". It answers each command with "done right" if
// the values that it read were those that it put, and otherwise with "done wrong". It exits if a call fails.
//
//	run OP ENTRIES SIZE CALLS NANOSECONDS PAUSE  makes at least CALLS calls, for at least NANOSECONDS, and appends their times
//	fill FIRST COUNT                             puts small objects
//	check FIRST COUNT                            gets them, and retries failed batches for up to a minute
//	save COUNT                                   puts prompts (only in Go)
//	load COUNT LOADS NANOSECONDS                 gets them, LOADS at once, and appends the times of their ends (only in Go)
//
// OP is put, whose calls all have new keys; or get, exists, miss, upsert or remove, which go through CALLS batches of keys that were put
// before, untimed. A put or get may end in -bytes, for memory that is not registered, or in -parts, for 4 buffers for each value.
// peers/store.py is the same worker in Python.

const (
	smallKey     = 150
	smallValue   = 64
	smallBatch   = 1024
	workerBuffer = 2 * smallBatch * smallValue
	leastCalls   = 3
	valueParts   = 4
	storePause   = 20 * time.Millisecond
)

// smallItems returns objects whose value is the end of their key.
func smallItems(first, count int, withValues bool) []store.Item {
	items, values, buffers := make([]store.Item, count), make([]byte, count*smallValue), make([][]byte, count)
	for i := range items {
		items[i].Key, buffers[i] = fmt.Sprintf("%0*d", smallKey, first+i), values[i*smallValue:][:smallValue]
		items[i].Buffers = buffers[i : i+1]
		if withValues {
			copy(buffers[i], items[i].Key[smallKey-smallValue:])
		}
	}
	return items
}

func rightItems(items []store.Item) bool {
	for _, item := range items {
		if string(item.Buffers[0]) != item.Key[smallKey-smallValue:] {
			return false
		}
	}
	return true
}

func (r *rank) storeMaster() error {
	m, err := master.Start(r.ctx, master.Config{Listen: r.Listen, Dir: r.Dir, RandomPlacement: r.Random})
	if err != nil {
		return err
	}
	r.say("ready %s", m.Addr())
	<-r.told
	return m.Close()
}

// storeWorker is the Go worker. The first half of its buffer is put, and gets go to the second.
type storeWorker struct {
	ctx          context.Context
	client       *store.Client
	source, dest []byte
	keys         int
	wrong        bool
}

func (r *rank) store() error {
	buffer, err := touchedMemory(r.Bytes, false)
	if err != nil {
		return err
	}
	w := &storeWorker{ctx: r.ctx, source: buffer[:r.Bytes/2], dest: buffer[r.Bytes/2:]}
	if w.client, err = store.Open(r.ctx, store.Config{Master: r.Listen, Memory: r.Arena}); err != nil {
		return err
	}
	defer w.client.Close()
	if _, err := w.client.Engine().Register(buffer, transfer.RegionOptions{}); err != nil {
		return err
	}
	_, _ = rand.Read(w.source)
	r.say("ready")
	for line := range r.told {
		var c storeCase
		var order string
		var duration time.Duration
		var first, count, loads int
		var times []time.Duration
		w.wrong = false
		if _, notRun := fmt.Sscanf(line, "run %s %d %d %d %d %d", &c.Op, &c.Entries, &c.Size, &c.calls, &duration, &c.pause); notRun == nil {
			times, err = w.run(c, duration)
		} else if _, other := fmt.Sscanf(line, "save %d", &count); other == nil {
			err = w.savePrompts(count)
		} else if _, other := fmt.Sscanf(line, "load %d %d %d", &count, &loads, &duration); other == nil {
			times, err = w.loadPrompts(count, loads, duration)
		} else if _, unknown := fmt.Sscan(line, &order, &first, &count); unknown != nil {
			return nil // any other line ends the worker cleanly, which completes its profile
		} else {
			err = w.small(order == "fill", first, count)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", line, err)
		}
		answer := []byte(map[bool]string{false: "done right", true: "done wrong"}[w.wrong])
		for _, t := range times {
			answer = strconv.AppendInt(append(answer, ' '), int64(t), 10)
		}
		r.say("%s", answer)
	}
	return nil
}

// newItems returns a batch with new keys.
func (w *storeWorker) newItems(c storeCase) []store.Item {
	items := make([]store.Item, c.Entries)
	for i := range items {
		w.keys++
		items[i].Key = fmt.Sprintf("k%0*d", smallKey-1, w.keys)
	}
	return items
}

// lay points the items' buffers at consecutive values of size bytes in memory, and splits each value into parts buffers.
func lay(items []store.Item, memory []byte, size, parts int) []store.Item {
	for i := range items {
		items[i].Buffers = slices.Collect(slices.Chunk(memory[i*size:][:size], max(1, size/parts)))
	}
	return items
}

// call makes one call of a case, and returns its time.
func (w *storeWorker) call(c storeCase, items []store.Item, source []byte) (time.Duration, error) {
	op, form, _ := strings.Cut(c.Op, "-")
	parts := map[bool]int{false: 1, true: valueParts}[form == "parts"]
	lay(items, source, c.Size, parts)
	if op == "get" {
		lay(items, w.dest, c.Size, parts)
	}
	for i := 0; c.Op == "get-bytes" && i < len(items); i++ {
		items[i].Buffers = nil
	}
	time.Sleep(c.pause)
	var err error
	begun := time.Now()
	switch op {
	case "put", "upsert":
		err = w.client.PutBatch(w.ctx, items, store.PutOptions{Replace: op == "upsert"})
	case "get":
		err = w.client.GetBatch(w.ctx, items)
	case "remove":
		err = w.client.RemoveBatch(w.ctx, items, store.RemoveOptions{})
	default:
		err = w.client.ExistsBatch(w.ctx, items)
	}
	spent := time.Since(begun)
	for i, item := range items {
		w.wrong = w.wrong || (item.Err != nil) != (op == "miss")
		if c.Op == "get-bytes" && item.Err == nil {
			copy(w.dest[i*c.Size:], item.Buffers[0])
			items[i].Buffers = nil
		}
	}
	return spent, err
}

func (w *storeWorker) run(c storeCase, duration time.Duration) (times []time.Duration, err error) {
	source := w.source[:c.Entries*c.Size]
	_, _ = rand.Read(source[:min(len(source), 64)])
	clear(w.dest[:len(source)])
	if c.Op == "put-bytes" {
		source = bytes.Clone(source)
	}
	var batches [][]store.Item
	for !c.puts() && len(batches) < c.calls && err == nil {
		batches = append(batches, w.newItems(c))
		if c.Op != "miss" {
			err = w.client.PutBatch(w.ctx, lay(batches[len(batches)-1], source, c.Size, 1), store.PutOptions{})
		}
	}
	var items []store.Item
	for end := time.Now().Add(duration); err == nil && (len(times) < c.calls || c.Op != "remove" && time.Now().Before(end)); {
		if c.puts() {
			items = w.newItems(c)
		} else {
			items = batches[len(times)%c.calls]
		}
		times = append(times, 0)
		times[len(times)-1], err = w.call(c, items, source)
	}
	if err == nil && c.moves() {
		if !strings.HasPrefix(c.Op, "get") {
			err = w.client.GetBatch(w.ctx, lay(items, w.dest, c.Size, 1))
		}
		w.wrong = w.wrong || !bytes.Equal(source, w.dest[:len(source)])
	}
	if err == nil && c.Op != "miss" && c.Op != "remove" {
		err = w.client.RemoveBatch(w.ctx, slices.Concat(batches...), store.RemoveOptions{})
	}
	return times, err
}

func (w *storeWorker) small(put bool, first, count int) (err error) {
	end := time.Now().Add(time.Minute)
	for at := 0; at < count && err == nil; at += smallBatch {
		items := smallItems(first+at, min(smallBatch, count-at), put)
		if put {
			err = w.client.PutBatch(w.ctx, items, store.PutOptions{})
			continue
		}
		for err = w.client.GetBatch(w.ctx, items); err != nil && time.Now().Before(end); err = w.client.GetBatch(w.ctx, items) {
			time.Sleep(5 * time.Millisecond)
		}
		w.wrong = w.wrong || !rightItems(items)
	}
	return err
}
