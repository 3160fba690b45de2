package mockengine

import (
	"container/list"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-zeromq/zmq4"
	"github.com/tinylib/msgp/msgp"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Caching is a plain engine with an LRU prefix cache. It computes one prompt of token ids at a time, and streams one token. Like
// vLLM, it publishes KV events and reports its load.
type Caching struct {
	Blocks  int                                    // the capacity of the cache
	Prefill func(tokens, cached int) time.Duration // the time for a prompt
	Events  zmq4.Socket                            // the PUB socket for its KV events

	Asked, Hit atomic.Int64 // the number of prompt blocks looked up, and found in the cache

	requests atomic.Int64
	mu       sync.Mutex // held during a prefill
	order    list.List  // the cached keys, most recently used first
	cache    map[prefix.Key]*list.Element
	sequence uint64
}

func (e *Caching) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case "/health":
	case "/metrics":
		n := e.requests.Load()
		fmt.Fprintf(w, "vllm:num_requests_running{engine=\"0\"} %d\nvllm:num_requests_waiting{engine=\"0\"} %d\n", min(n, 1), max(n-1, 0))
	case "/v1/completions":
		var body struct{ Prompt []int32 }
		if json.NewDecoder(r.Body).Decode(&body) != nil {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		e.requests.Add(1)
		e.compute(body.Prompt)
		e.requests.Add(-1)
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprint(w, `data: {"choices":[{"index":0,"text":"x","finish_reason":"length"}]}`+"\n\ndata: [DONE]\n\n")
	default:
		http.NotFound(w, r)
	}
}

func (e *Caching) compute(tokens []int32) {
	keys := prefix.Hash(prefix.Root("", ""), tokens, nil).Keys
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.cache == nil {
		e.cache = map[prefix.Key]*list.Element{}
	}
	hit := 0
	for hit < len(keys) && e.cache[keys[hit]] != nil {
		hit++
	}
	e.Asked.Add(int64(len(keys)))
	e.Hit.Add(int64(hit))
	time.Sleep(e.Prefill(len(tokens), hit*prefix.Block))

	var stored, removed []any
	var parent any
	for _, k := range keys[hit:] {
		stored = append(stored, uint64(k))
	}
	if hit > 0 {
		parent = uint64(keys[hit-1])
	}
	for _, k := range slices.Backward(keys) {
		if e.cache[k] == nil {
			e.cache[k] = e.order.PushFront(k)
		}
		e.order.MoveToFront(e.cache[k])
	}
	for e.order.Len() > e.Blocks {
		k := e.order.Remove(e.order.Back()).(prefix.Key)
		delete(e.cache, k)
		removed = append(removed, uint64(k))
	}
	events := []any{[]any{"BlockStored", stored, parent, tokens[hit*prefix.Block : len(keys)*prefix.Block], prefix.Block}, []any{"BlockRemoved", removed}}
	payload, _ := msgp.AppendIntf(nil, []any{0.0, events})
	_ = e.Events.SendMulti(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, e.sequence), payload))
	e.sequence++
}
