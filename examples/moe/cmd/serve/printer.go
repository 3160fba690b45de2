package main

import (
	"encoding/json"
	"fmt"
	"io"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/cluster"
)

// backlog is how many events may wait for a slow reader. Further events are dropped, so that serving goes on.
const backlog = 1 << 14

// line is an event as --json prints it. The listening and ready events carry the server's address.
type line struct {
	cluster.Event
	Address string `json:"address,omitempty"`
	URL     string `json:"url,omitempty"`
	Model   string `json:"model,omitempty"`
	Context int    `json:"context,omitempty"`
}

// printer writes events as text or JSON lines, on a goroutine of its own.
type printer struct {
	stdout, stderr io.Writer
	json           bool
	address        string
	lines          chan line
	done           chan struct{}
}

func newPrinter(stdout, stderr io.Writer, asJSON bool, address string) *printer {
	p := &printer{stdout, stderr, asJSON, address, make(chan line, backlog), make(chan struct{})}
	go func() {
		defer close(p.done)
		for l := range p.lines {
			p.print(l)
		}
	}()
	return p
}

// close prints the remaining events. It gives up after a second if the output is blocked.
func (p *printer) close() {
	close(p.lines)
	select {
	case <-p.done:
	case <-time.After(time.Second):
	}
}

func (p *printer) listening(o options, context, modelContext int) {
	text := fmt.Sprintf("loading %s on %d workers, each expert on %d of them; a request may have %d tokens", o.model, o.workers, o.replicas, context)
	if context < modelContext {
		text += fmt.Sprintf(" (the model allows %d with more --kv-memory)", modelContext)
	}
	p.lines <- line{cluster.Event{Kind: "listening", Time: time.Now(), Message: text}, p.address, "http://" + p.address, o.name, context}
}

func (p *printer) event(e cluster.Event) {
	l := line{Event: e}
	if e.Kind == "ready" {
		l.Address, l.URL = p.address, "http://"+p.address
	}
	select {
	case p.lines <- l:
	default:
	}
}

func (p *printer) print(l line) {
	if l.Kind == "worker_log" {
		fmt.Fprintln(p.stderr, l.Message)
	} else if p.json {
		_ = json.NewEncoder(p.stdout).Encode(l)
	} else if text := describe(l); text != "" {
		fmt.Fprintln(p.stdout, l.Time.Format("15:04:05.000"), text)
	}
}

// describe returns the text of an event, or "" if the event is too frequent to show.
func describe(l line) string {
	switch l.Kind {
	case "worker_started":
		return fmt.Sprintf("rank %d started as process %d", *l.Rank, l.PID)
	case "worker_ready":
		return fmt.Sprintf("rank %d is serving, %.1f s after its start", *l.Rank, l.Millis/1000)
	case "ready":
		return fmt.Sprintf("serving on %s/v1; kill -9 any worker, and open streams go on (open %s/ to chat and to see the workers)", l.URL, l.URL)
	case "paused":
		return "some experts have no live replica: requests wait until a worker has loaded them"
	case "degraded":
		return "some experts may have one replica only: the workers copy them as far as their slots allow"
	case "repaired":
		return fmt.Sprintf("the server can survive another failure, %.1f s after the last one", l.Millis/1000)
	case "takeover":
		return fmt.Sprintf("the surviving ranks take over requests %v of rank %d", l.Requests, *l.Rank)
	case "restored":
		return fmt.Sprintf("request %d has %d tokens of its KV cache back from the store; rank %d recomputes %d", l.Request, *l.Restored, *l.Rank, *l.Recomputed)
	case "resumed":
		return fmt.Sprintf("request %d continues on rank %d after %.0f ms", l.Request, *l.Rank, l.Millis)
	}
	return l.Message
}
