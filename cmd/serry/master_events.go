package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/storeport"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/store/master"
)

// eventFlags are the flags of serry master for its KV events.
type eventFlags struct {
	address  string
	envelope kvevents.Envelope
	backlog  int
}

func (e *eventFlags) add(f *pflag.FlagSet) {
	f.StringVar(&e.address, "kv-events", "off", "port, host:port or tcp://*:port on which to publish KV events over ZeroMQ; a port alone is on 127.0.0.1")
	f.IntVar(&e.backlog, "kv-events-queue", 65536, "events that may wait for one subscriber; beyond that it gets the pool's contents again")
	f.StringVar(&e.envelope.Backend, "kv-events-backend-id", "", "backend_id of each event (default: the name in --cluster)")
	f.StringVar(&e.envelope.Model, "kv-events-model-name", "", "its model_name")
	f.Uint32Var(&e.envelope.BlockSize, "kv-events-block-size", 0, "its block_size")
	f.StringVar(&e.envelope.Salt, "kv-events-additional-salt", "", "its additional_salt")
	f.StringVar(&e.envelope.Adapter, "kv-events-lora-name", "", "its lora_name")
	f.Uint32Var(&e.envelope.Rank, "kv-events-dp-rank", 0, "its dp_rank")
	f.BoolVar(&e.envelope.NoLegacy, "kv-events-no-legacy", false, "leave out its fields type, block_hashes and parent_block_hash")
}

// listen opens the listener for --kv-events. It returns nil if the events are off.
func (e *eventFlags) listen(f *pflag.FlagSet, stderr io.Writer) (net.Listener, error) {
	if address := strings.TrimSpace(e.address); address == "" || strings.EqualFold(address, "off") {
		f.Visit(func(flag *pflag.Flag) {
			if strings.HasPrefix(flag.Name, "kv-events-") {
				fmt.Fprintf(stderr, "serry: ignoring --%s, because --kv-events is off\n", flag.Name)
			}
		})
		return nil, nil
	}
	if e.backlog < kvevents.MinBacklog || e.backlog > 1<<24 {
		return nil, &exitCode{exitUsage, fmt.Errorf("--kv-events-queue %d: want %d to %d", e.backlog, kvevents.MinBacklog, 1<<24)}
	}
	host, port, ok := splitEndpoint(e.address)
	if !ok {
		return nil, &exitCode{exitUsage, fmt.Errorf("--kv-events %q: want a port, host:port or tcp://*:port, with a port from 0 to 65535", e.address)}
	}
	return listenFlag("--kv-events", net.JoinHostPort(host, port))
}

// splitEndpoint parses a TCP endpoint, and also accepts ZeroMQ's notation. The host "*" or "" becomes 0.0.0.0, and a bare port gets
// 127.0.0.1.
func splitEndpoint(text string) (host, port string, ok bool) {
	text = strings.TrimSpace(text)
	if scheme, rest, found := strings.Cut(text, "://"); found && strings.EqualFold(scheme, "tcp") {
		text = strings.TrimSuffix(rest, "/")
	}
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		host, port = "127.0.0.1", text
	}
	if host == "*" || host == "" {
		host = "0.0.0.0"
	}
	_, err = strconv.ParseUint(port, 10, 16)
	return host, port, err == nil && !strings.ContainsAny(host, "/@ ")
}

// publish serves a master's events until stop is called.
func (e *eventFlags) publish(m *master.Master, cluster string, l net.Listener) (counters *kvevents.Counters, stop func()) {
	server := &kvevents.Server{Envelope: e.envelope, Backlog: e.backlog, Log: knob.Logger(nil)}
	server.Envelope.Backend = cmp.Or(e.envelope.Backend, cluster, "default")
	server.Open = func(observe storeport.Observer) (storeport.Watch, error) { return storeport.Open(m, observe) }
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		server.Serve(ctx, l)
	}()
	return &server.Counters, func() {
		cancel()
		<-done
	}
}
