package store_test

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

const (
	cachedKeys = 240
	pinnedKeys = 12
)

// numbered returns the value with a number, which it starts with.
func numbered(key string, n uint64) []byte {
	size := 8 + n%(64*kib)
	if n%16 == 0 && key[0] == 'c' {
		size = 8 + n%mib // striped, where space is fragmented
	}
	b := value(fmt.Sprint(key, n), int(size))
	binary.LittleEndian.PutUint64(b, n)
	return b
}

func outcome(err error) string {
	switch {
	case err == nil:
		return "ok"
	case errors.Is(err, store.ErrUncertain):
		return "uncertain"
	case errors.Is(err, store.ErrExists):
		return "exists"
	case errors.Is(err, store.ErrNotFound):
		return "missing"
	}
	return "failed"
}

// runWorkload makes random calls until it is killed, and prints their events.
func runWorkload(args []string, out io.Writer) error {
	var cfg store.Config
	if err := json.Unmarshal([]byte(args[0]), &cfg); err != nil {
		return err
	}
	cfg.Log = quiet
	c, err := store.Open(ctx, cfg)
	if err != nil {
		return err
	}
	fmt.Fprintln(out, "ready", c.Name())
	report := func(events []event) {
		var b bytes.Buffer
		for _, e := range events {
			text, _ := json.Marshal(e)
			fmt.Fprintf(&b, "event %s\n", text)
		}
		_, _ = out.Write(b.Bytes())
	}
	for id := 0; ; id++ {
		events := drawEvents(id)
		report(events)
		perform(c, events)
		report(events)
		time.Sleep(rand.N(2 * time.Millisecond))
	}
}

// drawEvents returns a batch with one verb. Its outcomes are uncertain until it has returned.
func drawEvents(id int) (events []event) {
	verbs := []string{"put", "put", "put", "upsert", "upsert", "get", "get", "get", "range", "exists", "remove"}
	prefix, keys := "cached-", rand.Perm(cachedKeys)[:1+rand.IntN(4)]
	if rand.IntN(4) == 0 {
		prefix, keys, verbs = "pinned-", rand.Perm(pinnedKeys)[:1], append(verbs, slices.Repeat([]string{"get"}, 20)...)
	}
	verb := verbs[rand.IntN(len(verbs))]
	if prefix == "cached-" && rand.IntN(100) == 0 {
		verb, keys = "wipe", nil
		for n, tens := 0, rand.IntN(cachedKeys/10); n < 10; n++ {
			keys = append(keys, 10*tens+n)
		}
	}
	for _, n := range keys {
		events = append(events, event{
			ID: id, Verb: verb, Key: fmt.Sprintf("%s%03d", prefix, n), Value: 1 + rand.Uint64N(1<<52), Outcome: "uncertain", Call: harness.Mono(),
		})
	}
	return events
}

// getInCrowd makes objects hot, and reads them late, through leases that may name extras which have yielded since.
func getInCrowd(c *store.Client, items []store.Item) {
	crowd := slices.Repeat(items, 20)
	_ = c.Lease(ctx, crowd)
	time.Sleep(rand.N(5 * time.Millisecond))
	_ = c.Lease(ctx, items)
	for _, item := range crowd {
		item.Lease.Release()
	}
	time.Sleep(rand.N(10 * time.Millisecond))
	_ = c.GetBatch(ctx, items)
	for _, item := range items {
		item.Lease.Release()
	}
}

func perform(c *store.Client, events []event) {
	items := make([]store.Item, len(events))
	for i, e := range events {
		items[i].Key = e.Key
	}
	verb, options := events[0].Verb, store.PutOptions{Replicas: 1 + rand.IntN(2), Pin: info.NoPin + info.Pin(rand.IntN(8)/7)}
	if events[0].Key[0] == 'p' {
		options = store.PutOptions{Replicas: 2, Pin: info.HardPin}
	}
	switch verb {
	case "put", "upsert":
		for i, e := range events {
			items[i].Buffers = [][]byte{numbered(e.Key, e.Value)}
		}
		options.Replace = verb == "upsert"
		_ = c.PutBatch(ctx, items, options)
	case "get":
		if rand.IntN(16) == 0 {
			getInCrowd(c, items)
		} else {
			_ = c.GetBatch(ctx, items)
		}
	case "range": // of the value's number
		for i := range items {
			items[i].Buffers, items[i].Offsets = [][]byte{make([]byte, 3), make([]byte, 5)}, []int64{5, 0}
		}
		_ = c.GetBatch(ctx, items)
	case "exists":
		_ = c.ProbeBatch(ctx, items)
	case "remove":
		_ = c.RemoveBatch(ctx, items, force)
	case "wipe":
		_, err := c.RemoveMatching(ctx, "^"+events[0].Key[:len(events[0].Key)-1], force)
		for i := range items {
			items[i].Err = err
		}
	}
	for i, now := 0, harness.Mono(); i < len(items); i++ {
		e, item := &events[i], items[i]
		e.Outcome, e.Return = outcome(item.Err), now
		switch {
		case item.Err != nil:
		case verb == "range":
			e.Value = binary.LittleEndian.Uint64(slices.Concat(item.Buffers[1], item.Buffers[0]))
		case verb == "get":
			e.Value = binary.LittleEndian.Uint64(item.Buffers[0])
			if !bytes.Equal(item.Buffers[0], numbered(e.Key, e.Value)) {
				e.Outcome = "wrong"
			}
		case item.Buffers != nil && options.Pin == info.HardPin:
			x, _ := c.Stat(ctx, e.Key)
			sum := crc32.Checksum(item.Buffers[0], crc32.MakeTable(crc32.Castagnoli))
			e.Safe = len(slices.DeleteFunc(x.Copies, func(at info.Copy) bool { return at.Disk || at.Checksum != sum })) >= 2
		}
	}
}
