package bench

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"runtime/pprof"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// rankArgs tell a child process what to run. They are passed as JSON in its last argument.
type rankArgs struct {
	Program    string // a key of programs
	Rank, Size int
	Dir        string // the rendezvous directory
	Links      string
	Listen     string        `json:",omitempty"`
	Rejoin     bool          `json:",omitempty"`
	N          int           `json:",omitempty"` // the number of calls to time
	Bytes      int           `json:",omitempty"`
	Allocated  bool          `json:",omitempty"` // let the transfer engine allocate the buffer
	Shape      shape         `json:",omitzero"`  // the dimensions of an ep step
	Variant    string        `json:",omitempty"` // the variant of the program "rows"
	Resident   int64         `json:",omitempty"` // bytes to touch before a kill
	Pace       time.Duration `json:",omitempty"` // how long to sleep before each step
	Grave      string        `json:",omitempty"` // the file in which to record the time of death
	Profile    string        `json:",omitempty"`
	Stage      string        `json:",omitempty"` // the socket from which the rank gets its commands
	Team       string        `json:",omitempty"` // the team's name, which the rank announces on that socket
	NoChecksum bool          `json:",omitempty"`
	Shared     bool          `json:",omitempty"` // allocate the buffers with World.Alloc
	Arena      int64         `json:",omitempty"` // the bytes of memory for the buffers
	Random     bool          `json:",omitempty"` // a store's master places each object by itself
}

// rank is the state of a child process that runs one of the programs.
type rank struct {
	rankArgs
	ctx  context.Context
	out  io.Writer
	told chan string // the lines that the parent writes to stdin
}

var programs = map[string]func(*rank) error{
	"allreduce": (*rank).allreduce,
	"ep":        (*rank).ep,
	"rows":      (*rank).rows,
	"steps":     (*rank).steps,
	"idle":      (*rank).idle,
	"orders":    (*rank).orders,
	"transfer":  (*rank).transfer,
	"weights":   (*rank).weights,

	"store":        (*rank).store,
	"store-master": (*rank).storeMaster,
}

// Rank runs the program that args describes in a child process. The command line Options.Self must call it with its last argument. The
// process exits when in is closed.
func Rank(ctx context.Context, args string, in io.Reader, out io.Writer) error {
	r := &rank{ctx: ctx, out: out, told: make(chan string, 16)}
	if err := json.Unmarshal([]byte(args), &r.rankArgs); err != nil {
		return fmt.Errorf("bench: this subcommand is internal to serry bench: %w", err)
	}
	program := programs[r.Program]
	if program == nil {
		return fmt.Errorf("bench: unknown rank program %q", r.Program)
	}
	go func() {
		sc := bufio.NewScanner(in)
		for sc.Scan() {
			r.told <- sc.Text()
		}
		os.Exit(3) // the parent has exited
	}()
	if r.Profile != "" {
		f, err := os.Create(filepath.Join(r.Profile, fmt.Sprintf("%s.%d.pprof", r.Program, r.Rank)))
		if err != nil {
			return err
		}
		defer f.Close()
		if err := pprof.StartCPUProfile(f); err != nil {
			return err
		}
		defer pprof.StopCPUProfile()
	}
	if err := program(r); err != nil {
		return fmt.Errorf("rank %d: %w", r.Rank, err)
	}
	return nil
}

func (r *rank) say(format string, a ...any) { fmt.Fprintf(r.out, format+"\n", a...) }

// sendHistogram sends a histogram to the parent.
func (r *rank) sendHistogram(name string, t times) error {
	text, err := t.text()
	if err != nil {
		return err
	}
	r.say("times %s\t%s", name, text)
	return nil
}

// join makes this process a member of the measurement's world.
func (r *rank) join() (*pg.World, error) {
	st, err := rendezvous.Open(r.ctx, fileURL(r.Dir))
	if err != nil {
		return nil, err
	}
	cfg, err := pg.Settings(r.Rank)
	if err != nil {
		return nil, err
	}
	cfg.Size, cfg.Store, cfg.Links, cfg.Rejoin, cfg.Options.Mode = r.Size, st, r.Links, r.Rejoin, pg.Continue
	cfg.Listen, cfg.NoChecksum = cmp.Or(r.Listen, cfg.Listen), cfg.NoChecksum || r.NoChecksum
	if r.Shared && cfg.ArenaBytes > 0 {
		cfg.ArenaBytes = max(cfg.ArenaBytes, 64<<20+r.Arena)
	}
	if dir, _ := knob.FlightDir.Get(); dir == "" { // no flight dumps, because the benchmark kills ranks on purpose
		cfg.DumpDir = ""
	}
	return pg.Join(r.ctx, cfg)
}

// fileURL returns the file URL of a directory. It escapes the path, which a # or ? in TMPDIR would otherwise cut short.
func fileURL(dir string) string { return (&url.URL{Scheme: "file", Path: dir}).String() }
