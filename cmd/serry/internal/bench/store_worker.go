package bench

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

// A worker of serry bench store contributes memory, registers one buffer, and prints "ready". It answers each order with "done right" or
// "done wrong", by whether the values that it read were those that it put, and ends if a call fails.
//
//	run OP ENTRIES SIZE NANOSECONDS  also returns the times of at least 3 calls, after untimed ones that warm up
//	fill FIRST COUNT                 puts small objects
//	check FIRST COUNT                gets them, and asks again for up to a minute for those that it does not get
//
// OP is put, get or exists; put-bytes or get-bytes, which use no registered memory; or put-first, which does not warm up or remove
// its objects. peers/store.py is the same worker in Python.

const (
	smallKey     = 150
	smallValue   = 64
	smallBatch   = 1024
	workerBuffer = 2 * smallBatch * smallValue
	leastCalls   = 3
	windowBytes  = 64 << 20 // Puts are removed, untimed, after so many bytes or 256 objects.
)

// smallItems returns objects whose value is the end of their key.
func smallItems(first, count int, withValues bool) []store.Item {
	items, values, buffers := make([]store.Item, count), make([]byte, count*smallValue), make([][]byte, count)
	for i := range items {
		items[i].Key, buffers[i] = fmt.Sprintf("%0*d", smallKey, first+i), values[i*smallValue:][:smallValue]
		if items[i].Buffers = buffers[i : i+1]; withValues {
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
	m, err := master.Start(r.ctx, master.Config{Listen: r.Listen, Dir: r.Dir})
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
	buffer, err := touchedMemory(r.Bytes)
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
		var s batchShape
		var order string
		var duration time.Duration
		var first, count int
		var times []time.Duration
		w.wrong = false
		if _, notRun := fmt.Sscanf(line, "run %s %d %d %d", &s.Op, &s.Entries, &s.Size, &duration); notRun == nil {
			_, _ = rand.Read(w.source[:min(s.Size, 64)])
			if strings.HasPrefix(s.Op, "put") {
				times, err = w.puts(s, duration)
			} else {
				times, err = w.reads(s, duration)
			}
		} else if _, unknown := fmt.Sscan(line, &order, &first, &count); unknown != nil {
			return nil // Any other line ends the worker in order, which completes its profile.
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

func (w *storeWorker) newItems(count, size, stride int, buffer []byte) []store.Item {
	items := make([]store.Item, count)
	for i := range items {
		w.keys++
		items[i] = store.Item{Key: fmt.Sprint("key-", w.keys), Buffers: [][]byte{buffer[i*stride:][:size]}}
	}
	return items
}

func (w *storeWorker) puts(s batchShape, duration time.Duration) (times []time.Duration, err error) {
	first, value := s.Op == "put-first", w.source[:s.Size]
	if s.Op == "put-bytes" {
		value = bytes.Clone(value)
	}
	count := max(leastCalls, min(256, windowBytes/s.Size))
	if first {
		count = leastCalls
	}
	for warm, spent := first, time.Duration(0); len(times) == 0 || spent < duration && !first; warm = true {
		items := w.newItems(count, 0, 0, nil)
		for _, item := range items {
			begun := time.Now()
			if err := w.client.Put(w.ctx, item.Key, value, store.PutOptions{}); err != nil {
				return nil, err
			}
			if t := time.Since(begun); warm {
				times, spent = append(times, t), spent+t
			}
		}
		if _, err = w.client.GetInto(w.ctx, items[count-1].Key, w.dest[:s.Size]); err == nil && !first {
			err = w.client.RemoveBatch(w.ctx, items, store.RemoveOptions{})
		}
		if w.wrong = w.wrong || !bytes.Equal(value, w.dest[:s.Size]); err != nil {
			return nil, err
		}
	}
	return times, nil
}

func (w *storeWorker) reads(s batchShape, duration time.Duration) (times []time.Duration, err error) {
	items, span := w.newItems(s.Entries, s.Size, s.Size, w.source), s.Entries*s.Size
	if err := w.client.PutBatch(w.ctx, items, store.PutOptions{}); err != nil {
		return nil, err
	}
	for i := range items {
		items[i].Buffers[0] = w.dest[i*s.Size:][:s.Size]
	}
	got := w.dest[:span]
	clear(got)
	call := func() error { return w.client.GetBatch(w.ctx, items) }
	switch {
	case s.Op == "exists":
		got = w.source[:span]
		call = func() error { return errors.Join(w.client.ExistsBatch(w.ctx, items), items[0].Err) }
	case s.Op == "get-bytes":
		call = func() (err error) { got, err = w.client.Get(w.ctx, items[0].Key); return err }
	}
	err = call()
	for now, end := time.Now(), time.Now().Add(duration); err == nil && (now.Before(end) || len(times) < leastCalls); {
		err = call()
		before := now
		now = time.Now()
		times = append(times, now.Sub(before))
	}
	w.wrong = !bytes.Equal(got, w.source[:span])
	return times, errors.Join(err, w.client.RemoveBatch(w.ctx, items, store.RemoveOptions{}))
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
