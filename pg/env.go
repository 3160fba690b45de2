package pg

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/localaddr"
	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/logqueue"
	"github.com/serry-project/serry/rendezvous"
)

// FromEnv returns the Config that the environment describes, as `serry run` and torchrun set it: RANK, WORLD_SIZE, the rendezvous, and
// the SERRY_ variables that `serry env` lists. The caller may change it before Join. If `serry run` reads this process's output, FromEnv
// also makes the process survive that launcher's death.
func FromEnv(ctx context.Context) (Config, error) {
	var cfg Config
	rank, _ := knob.Rank.Get()
	if err := checkEnv(rank); err != nil {
		return cfg, err
	}
	st, env, err := rendezvous.FromEnv(rendezvous.WithLog(ctx, logger(rank)), knob.Getenv)
	if err != nil {
		return cfg, err
	}
	if piped, _ := knob.Piped.Get(); piped {
		outliveOutput()
	}
	cfg, err = Settings(env.Rank)
	if err != nil {
		return cfg, err
	}
	if scheme, addr, _ := strings.Cut(env.Rendezvous, "://"); scheme == "tcp" || scheme == "torch" {
		cfg.Via = routable(strings.TrimSuffix(addr, "/"))
	}
	cfg.Size, cfg.Store, cfg.Hosts, cfg.Keep, cfg.Rejoin, cfg.Peers = env.Size, st, env.Hosts, env.Keep, env.Rejoin > 0, env.Peers
	return cfg, nil
}

// Settings is like FromEnv, but reads only the SERRY_ settings. It is for a program that knows its rank and its Store.
func Settings(rank int) (Config, error) {
	cfg := Config{Rank: rank}
	if err := checkEnv(rank); err != nil {
		return cfg, err
	}
	// knob.Check has validated the values.
	cfg.Links, _ = knob.Links.Get()
	if cfg.Links == "shm" {
		cfg.Links = "auto"
	}
	cfg.ArenaBytes, _ = knob.ShmBytes.Get()
	cfg.Listen, _ = knob.SocketIfname.Get()
	cfg.SocketDir, _ = knob.SocketDir.Get()
	cfg.Witness, _ = knob.Witness.Get()
	if every, isSet, _ := knob.Heartbeat.Lookup(); isSet {
		cfg.HeartbeatEvery = every
	}
	cfg.HeartbeatLimit, _ = knob.HeartbeatLimit.Get()
	cfg.MinSize, _ = knob.MinSize.Get()
	cfg.QuorumTimeout, _ = knob.QuorumTimeout.Get()
	if n, _ := knob.RetainBytes.Get(); n > 0 {
		cfg.Retain = int(n)
	} else {
		cfg.Retain = -1
	}
	name, _ := knob.Plan.Get()
	_ = cfg.Options.Plan.UnmarshalText([]byte(name))
	cfg.Options.AnyOrder, _ = knob.AnyOrder.Get()
	if d, _ := knob.Depth.Get(); d > 0 {
		cfg.Options.Depth = int(d)
	}
	if cma, set, err := knob.CMA.Lookup(); set && err == nil {
		cfg.CMA = cma
	}
	if spread, err := knob.Spread.Get(); err == nil {
		cfg.NoSpread = !spread
	}
	if crc, err := knob.CRC.Get(); err == nil {
		cfg.NoChecksum = !crc
	}
	streams, _ := knob.Streams.Get()
	cfg.Streams = int(streams)
	cfg.ZeroCopy, _ = knob.ZeroCopy.Get()
	if a, _ := knob.MasterAddr.Get(); a != "" {
		port, _ := knob.MasterPort.Get()
		// the port does not matter, since only the route to the host is needed
		cfg.Via = routable(net.JoinHostPort(strings.Trim(a, "[]"), strconv.Itoa(max(port, 1))))
	}
	if dir, _ := knob.Tape.Get(); dir != "" {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return cfg, fmt.Errorf("environment: %s: %w", knob.Tape.Name(), err)
		}
		f, err := os.Create(filepath.Join(dir, fmt.Sprintf("rank%d.pid%d.tape", rank, os.Getpid())))
		if err != nil {
			return cfg, fmt.Errorf("environment: %s: %w", knob.Tape.Name(), err)
		}
		cfg.Tape = f
	}
	if a, _ := knob.Metrics.Get(); a != "" {
		local, _ := knob.LocalRank.Get()
		var err error
		cfg.MetricsAddr, err = metrics.Addr(a, local)
		if err != nil {
			return cfg, fmt.Errorf("environment: %s: %w", knob.Metrics.Name(), err)
		}
	}
	cfg.Operations = flightEntries()
	if cfg.Operations == 0 {
		cfg.Operations = -1
	}
	cfg.DumpDir, _ = knob.FlightDir.Get()
	switch cfg.DumpDir {
	case "off":
		cfg.DumpDir = ""
	case "":
		cfg.DumpDir = flight.DefaultDir()
	}
	cfg.Log = logger(rank)
	return cfg, nil
}

// launchedRange returns the sizes that serry run --nnodes MIN:MAX allows. They apply only to the world of the
// launcher's own ranks, and not to another one that the program makes.
func (c *Config) launchedRange() knob.Range {
	if c.Rank != knob.Rank.Value() || c.Size != knob.WorldSize.Value() {
		return knob.Range{}
	}
	return knob.SizeRange.Value()
}

// routable returns addr, or "" if there is no route to it. That is no error, because the environment may name a host that this process
// never contacts.
func routable(addr string) string {
	if _, err := localaddr.To(addr); err != nil {
		return ""
	}
	return addr
}

// flightEntries returns the size of the flight recorder. torch's variables allow more than ours, so their values are capped.
func flightEntries() int {
	n, err := knob.FlightEntries.Get()
	if err == nil {
		return n
	}
	text, _ := knob.FlightEntries.Text(knob.Getenv)
	n, err = strconv.Atoi(text)
	if err != nil || n < 0 {
		return flight.DefaultEntries
	}
	return min(n, knob.MaxFlightEntries)
}

// warned holds the warnings about the environment that this process has logged.
var warned sync.Map

// checkEnv warns once of each unknown variable, and returns an error for unusable values.
func checkEnv(rank int) error {
	for _, line := range knob.Warnings() {
		if _, before := warned.LoadOrStore(line, true); !before {
			logger(rank).Warn(line)
		}
	}
	return errors.Join(knob.Check()...)
}

// outliveOutput keeps this process running when its output has no reader, because a member should survive its launcher. Go ends a
// process that writes to a broken stdout or stderr, unless it handles SIGPIPE. Child processes are unaffected.
var outliveOutput = sync.OnceFunc(func() { signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) })

// logger returns a logger to stderr, at the level of SERRY_LOG, that adds the rank.
func logger(rank int) *slog.Logger {
	name, _ := knob.Log.Get()
	if name == "off" {
		return slog.New(slog.DiscardHandler)
	}
	var level slog.Level
	if err := level.UnmarshalText([]byte(strings.ToUpper(name))); err != nil {
		level = slog.LevelWarn
	}
	return slog.New(slog.NewTextHandler(logqueue.New(os.Stderr), &slog.HandlerOptions{Level: level})).With("rank", rank)
}
