package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/transport/costs"
)

// PeersConfig holds the flags of serry bench peers.
type PeersConfig struct {
	Ranks  []int    `json:"ranks"`
	Links  []string `json:"links"`
	Who    []string `json:"who"`
	Ops    []string `json:"ops"`
	Bytes  []int64  `json:"bytes"`
	Turns  Turns    `json:"turns"`
	Dir    string   `json:"-"` // the directory of the programs that peers/build.sh builds
	Python string   `json:"-"` // a Python with torch and serry
}

// PeersDefaults returns the default flags.
func PeersDefaults() PeersConfig {
	d := CollectivesDefaults()
	return PeersConfig{
		Ranks: []int{2, 4, 8}, Links: []string{"shm", "tcp"}, Who: peerNames(), Ops: append(slices.Clone(d.Ops), opSend), Bytes: d.Bytes, Turns: d.Turns,
		Dir: "build/peers", Python: "build/venv/bin/python",
	}
}

// peer is one contestant: a library, called from one language with one configuration.
type peer struct {
	name, text string
	links      []string // the links over which it can be measured
	missing    string   // the advice to print if its program is missing
	start      func(g *gathering) ([]*proc, error)
}

const (
	peerC           = "serry-c"
	peerPython      = "serry-python"
	peerGloo        = "gloo"
	peerOpenMPI     = "openmpi"
	peerOpenMPICopy = "openmpi-copy"
	peerMPICH       = "mpich"
	peerAlloc       = "serry-go-alloc" // with buffers from World.Alloc
	peerNoCRC       = "serry-go-nocrc"
)

var (
	ours    = []string{teamGo, peerC, peerAlloc, peerNoCRC}
	sockets = []string{"sockets-1", "sockets-2", "sockets-4"} // plain TCP with 1, 2 or 4 connections
	mpis    = []string{peerOpenMPI, peerOpenMPICopy, peerMPICH}
	both    = []string{"shm", "tcp"}
	peers   = []peer{
		{teamGo, "serry (Go)", both, "", nil},
		{peerAlloc, "serry (Go), Alloc", []string{"shm"}, "", nil},
		{peerC, "serry (C)", both, "needs a C compiler", func(g *gathering) ([]*proc, error) { return g.each(peerC, "serry") }},
		{peerPython, "serry (Python)", both, "make python", nil},
		{peerGloo, "gloo", both, "make python", nil},
		{peerOpenMPI, "Open MPI", both, "apt-get install openmpi-bin libopenmpi-dev", func(g *gathering) ([]*proc, error) {
			return g.openMPI(peerOpenMPI, "cma")
		}},
		{peerOpenMPICopy, "Open MPI, two copies", []string{"shm"}, "apt-get install openmpi-bin libopenmpi-dev", func(g *gathering) ([]*proc, error) {
			return g.openMPI(peerOpenMPICopy, "none")
		}},
		{peerMPICH, "MPICH", []string{"shm"}, "apt-get install mpich libmpich-dev", func(g *gathering) ([]*proc, error) {
			return g.launcher(peerMPICH, "mpiexec.mpich", "-n", fmt.Sprint(g.ranks))
		}},
		{peerNoCRC, "serry (Go), no CRC", []string{"tcp"}, "", nil},
		{sockets[0], "1 socket", []string{"tcp"}, "needs a C compiler", func(g *gathering) ([]*proc, error) { return g.plain(sockets[0], "1") }},
		{sockets[1], "2 sockets", []string{"tcp"}, "needs a C compiler", func(g *gathering) ([]*proc, error) { return g.plain(sockets[1], "2") }},
		{sockets[2], "4 sockets", []string{"tcp"}, "needs a C compiler", func(g *gathering) ([]*proc, error) { return g.plain(sockets[2], "4") }},
	}
)

func peerNames() (names []string) {
	for _, p := range peers {
		names = append(names, p.name)
	}
	return names
}

func peerText(name string) string {
	for _, p := range peers {
		if p.name == name {
			return p.text
		}
	}
	return name
}

// gathering starts and holds the teams of all libraries for one number of ranks and one kind of link.
type gathering struct {
	*stage
	cfg   PeersConfig
	ranks int
	link  string
	arena string // the bytes of buffer memory for each rank, as a command-line argument
}

// each starts a process for every rank, with the environment that serry and torch read.
func (g *gathering) each(name string, line ...string) ([]*proc, error) {
	line[0] = filepath.Join(g.cfg.Dir, line[0])
	if name == peerPython {
		line = append([]string{g.cfg.Python}, line...)
	} else {
		line = append(line, g.path(), name, g.arena)
	}
	var ps []*proc
	for r := range g.ranks {
		p := &proc{rank: r}
		env := []string{
			fmt.Sprint("RANK=", r), fmt.Sprint("WORLD_SIZE=", g.ranks), "SERRY_RENDEZVOUS=" + fileURL(g.dir+"/"+name),
			"STORE=" + g.dir + "/store", "SERRY_LINKS=" + serryLinks[g.link],
			"TMPDIR=" + g.dir,
		}
		if err := g.launch(p, line, env); err != nil {
			return ps, err
		}
		ps = append(ps, p)
	}
	return ps, nil
}

// plain starts the baseline program that sends messages over plain sockets.
func (g *gathering) plain(name, streams string) ([]*proc, error) {
	p := &proc{}
	return []*proc{p}, g.launch(p, []string{filepath.Join(g.cfg.Dir, "sockets"), g.path(), name, g.arena, streams}, nil)
}

// launcher starts an MPI launcher with the program that was built for that MPI. Its temporary files go into the crew's directory, and are
// removed with it.
func (g *gathering) launcher(name string, line ...string) ([]*proc, error) {
	program, _, _ := strings.Cut(name, "-")
	program = filepath.Join(g.cfg.Dir, program)
	if _, err := os.Stat(program); err != nil { // the launcher's own error would be much longer
		return nil, err
	}
	p := &proc{}
	line = append(line, program, g.path(), name, g.arena)
	return []*proc{p}, g.launch(p, line, []string{"TMPDIR=" + g.dir})
}

// openMPI starts Open MPI with its default settings, except for the transport. Over shared memory, copies selects the single-copy
// mechanism: "cma", or "none" for two copies.
func (g *gathering) openMPI(name, copies string) ([]*proc, error) {
	line := []string{"mpirun.openmpi", "--allow-run-as-root", "--oversubscribe", "-n", fmt.Sprint(g.ranks), "--mca", "pml", "ob1"}
	if g.link == "tcp" {
		line = append(line, "--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo")
	} else { // the parameter's name in Open MPI 4, and its name from version 5 on
		line = append(line, "--mca", "btl_vader_single_copy_mechanism", copies, "--mca", "btl_sm_single_copy_mechanism", copies)
	}
	return g.launcher(name, line...)
}

// messageBytes is the length of a message from rank 0 to rank 1, which is timed between two ranks over TCP.
const messageBytes = 64 << 20

func (g *gathering) messages() bool {
	return g.ranks == 2 && g.link == "tcp" && slices.Contains(g.cfg.Ops, opSend)
}

// uncheckedBytes is the size from which serry is also timed without checksums over TCP.
const uncheckedBytes = 16 << 20

func (g *gathering) unchecked() bool {
	return g.messages() || g.link == "tcp" && slices.ContainsFunc(g.cfg.Bytes, func(n int64) bool { return n >= uncheckedBytes })
}

// gather starts all teams, and waits for their ranks. A team that cannot start gets the reason in its field out.
func (g *gathering) gather(arena int64) error {
	g.arena = fmt.Sprint(arena)
	wanted := func(name string) bool {
		return slices.Contains(g.cfg.Who, name) && (g.messages() || !slices.Contains(sockets, name)) && (name != peerNoCRC || g.unchecked())
	}
	for _, p := range peers {
		if !wanted(p.name) || !slices.Contains(p.links, g.link) || p.start == nil {
			continue
		}
		ps, err := p.start(g)
		t := g.enlist(p.name, g.ranks, ps)
		if errors.Is(err, os.ErrNotExist) || errors.Is(err, exec.ErrNotFound) {
			err = fmt.Errorf("not installed (%s): %w", p.missing, err)
		}
		t.out = err
	}
	for _, name := range []string{teamGo, peerAlloc, peerNoCRC} {
		if wanted(name) && (name != peerAlloc || g.link == "shm") {
			if err := g.fresh(); err != nil { // each team needs its own rendezvous
				return err
			}
			if _, err := g.serryGo(name, g.ranks, g.link, arena); err != nil {
				return err
			}
		}
	}
	if wanted(peerPython) || wanted(peerGloo) {
		line := []string{"ranks.py", g.path(), g.arena}
		if wanted(peerPython) {
			line = append(line, peerPython+"=serry")
		}
		if wanted(peerGloo) {
			line = append(line, peerGloo+"=gloo")
		}
		ps, err := g.each(peerPython, line...)
		if errors.Is(err, os.ErrNotExist) {
			err = fmt.Errorf("not installed (make python): %w", err)
		}
		for _, name := range []string{peerPython, peerGloo} {
			if wanted(name) {
				g.enlist(name, g.ranks, ps).out = err
			}
		}
	}
	return g.awaitRanks(2 * time.Minute) // importing torch is slow
}

// mostOverTCP is the most ranks that run over TCP by default. Larger worlds take long, and run only if TCP is the only link requested.
const mostOverTCP = 4

// Peers times the same operations with serry and with other libraries, which take turns.
func Peers(ctx context.Context, o Options, cfg PeersConfig) (*Result, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	res := newResult("peers", cfg, "%d rounds", cfg.Turns.Rounds)
	p := progress.On(o.Progress)
	defer p.Clear()
	defer o.useReno(ctx, res)()
	out := &comparison{who: cfg.Who}
	res.Machine, res.Spent = fmt.Sprintf("%s (%v)", processor(), host.Topology()), map[string]time.Duration{}
	res.Costs, _ = costs.Host()
	for _, link := range cfg.Links {
		for _, n := range cfg.Ranks {
			if link == "tcp" && n > mostOverTCP && len(cfg.Links) > 1 {
				continue
			}
			if err := cfg.compare(ctx, o, p, res, out, n, link); err != nil {
				return nil, err
			}
		}
	}
	res.rows, res.Ratios = out, out.ratios()
	res.noteThrottling()
	return res, nil
}

// one returns the configuration of the collectives for one number of ranks and one link. It leaves out opSend, which is added separately.
func (cfg PeersConfig) one(ranks int, link string) CollectivesConfig {
	ops := slices.DeleteFunc(slices.Clone(cfg.Ops), func(op string) bool { return op == opSend })
	return CollectivesConfig{Ranks: ranks, Link: link, Ops: ops, Bytes: cfg.Bytes, DType: "f32", Turns: cfg.Turns}
}

func (cfg PeersConfig) check() error {
	var bad checks
	for _, n := range cfg.Ranks {
		for _, l := range cfg.Links {
			bad.that(l != "rdma", "links", l, "shm, tcp or both; serry bench collectives measures RDMA")
			bad.collectives(cfg.one(n, l))
			if len(bad) > 0 {
				return bad.err()
			}
		}
	}
	for _, w := range cfg.Who {
		bad.that(slices.Contains(peerNames(), w), "who", w, "some of %s", strings.Join(peerNames(), ", "))
	}
	bad.that(len(cfg.Ranks) > 0, "ranks", "", "at least one number")
	bad.that(len(cfg.Links) > 0, "links", "", "shm, tcp or both")
	return bad.err()
}

// hasBF16 reports whether a case is also measured with bf16.
func hasBF16(c Case) bool {
	return c.Op == opAllReduce && c.Bytes == 16<<20 && c.Link == "shm" && !c.InPlace
}

// compare runs all cases with one number of ranks over one kind of link.
func (cfg PeersConfig) compare(ctx context.Context, o Options, p *progress.Line, res *Result, out *comparison, ranks int, link string) error {
	s, err := newStage(ctx, o)
	if err != nil {
		return err
	}
	defer s.close()
	g := &gathering{stage: s, cfg: cfg, ranks: ranks, link: link}
	cs, cache := cfg.one(ranks, link).cases(), lastLevelCache()
	for _, n := range cfg.Bytes {
		cs = append(cs, Case{Op: opMemcpy, Bytes: n, DType: "f32", Ranks: ranks, Link: link})
	}
	if g.messages() {
		cs = append(cs, Case{Op: opSend, Bytes: messageBytes, DType: "f32", Ranks: ranks, Link: link, InPlace: true})
	}
	room := arena(cs, cache)
	if i := slices.IndexFunc(cs, hasBF16); i >= 0 {
		room = max(room, arena([]Case{cs[i].halved()}, cache))
	}
	p.Say("peers: %d ranks, %s: starting", ranks, link)
	if err := g.gather(room); err != nil {
		return err
	}
	for i, c := range cs {
		p.Say("peers: %d ranks, %s: %d of %d: %s %s", ranks, link, i+1, len(cs), c.Op, bytesize.Text(c.Bytes))
		together := []Case{c}
		if hasBF16(c) {
			together = append(together, c.halved())
		}
		for _, m := range play(ctx, together, s.teams, cfg.Turns, cache) {
			out.add(m.who, m.c, m.rounds)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	for _, t := range s.teams {
		if t.out == nil && ranks > 1 && (t.name == peerPython || slices.Contains(ours, t.name)) {
			t.out = t.survive(ctx)
			if t.out == nil {
				res.Survived++
			}
		}
		res.Spent[t.name] += t.spent
		var wrong *wrongError
		switch {
		case t.out == nil:
		case errors.As(t.out, &wrong) && strings.HasPrefix(t.name, "serry"):
			res.violate("%d ranks, %s: %s", ranks, link, wrong.what)
		case slices.Contains(ours, t.name) && t.complete():
			res.violate("%d ranks, %s: %v", ranks, link, t.out)
		default:
			res.note("%d ranks, %s: skipped %s: %v", ranks, link, peerText(t.name), t.out)
		}
	}
	return ctx.Err()
}
