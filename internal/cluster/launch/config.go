// Package launch starts the ranks of a group on one host, for `serry run` and the demo. It hosts the rendezvous, restarts dead ranks,
// forwards their output line by line, and leaves no process behind.
//
// The launcher is not a member of the group. Its only part in a rank's death is that it may restart the rank, and its own death does not
// end any rank.
package launch

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/redact"
)

// Defaults of Config.
const (
	DefaultGrace      = 30 * time.Second
	DefaultBackoff    = 200 * time.Millisecond
	DefaultBackoffMax = 15 * time.Second
)

// Unlimited as Config.MaxRestarts allows any number of restarts.
const Unlimited = -1

// Config says what to start. Only Command is required.
type Config struct {
	Command []string // program and arguments
	Env     []string // the ranks' environment as "NAME=value", to which the launcher adds its variables; nil is empty

	// RankEnv, if set, returns variables to add for one start of a rank; restart is 0 for the first. It is called while the
	// launcher holds its lock: it must not block, nor call the Launcher.
	RankEnv func(rank, restart int) []string

	// Invitations, if set, returns an invitation (see pg's World.Invite) from each of these processes that is a member of a world. Like
	// RankEnv, it is called under the launcher's lock. One invitation is enough for a restarted rank to rejoin, even if the rendezvous is
	// gone.
	Invitations func(pids []int) []string

	// Founding, if set, reports whether one of these processes is waiting for the initial ranks of a world of the given size. The launcher
	// then stops all ranks once one has ended permanently, because that world can never start.
	Founding func(pids []int, size int) bool

	// Evicted, if set, is given a map from pid to rank. It returns the processes that have been evicted but whose program has not noticed,
	// and those whose state is unknown right now. The launcher replaces the former after Grace, if they have a restart left.
	Evicted func(ctx context.Context, ranks map[int]int) (evicted, unknown []int)

	Ranks int // the number of ranks to start, the same on each host; default 1
	Nodes int // the number of hosts, each with its own launcher; default 1
	Node  int // this host's number, from 0; its first rank is Node*Ranks

	// MinNodes (default Nodes) is the number of hosts that start the world. The ranks of the others join it while it runs.
	MinNodes int

	// AssignNode chooses Node as torchrun's c10d backend does: the launcher that can serve Rendezvous is node 0, and the others are
	// numbered in order of arrival.
	AssignNode bool

	// Rendezvous is the host:port of the store that the launcher of node 0 serves. The default is a free port of 127.0.0.1. The forms
	// tcp://host:port and torch://host:port name a store that is already running, such as `serry rendezvous`, and require RunID.
	Rendezvous string
	// RunID separates the runs that share a store. The default is node 0's run id, which is its Rendezvous address, or a random id if it
	// uses a free port.
	RunID string

	MaxRestarts int           // the number of restarts for each rank, or Unlimited; default 0
	Backoff     time.Duration // the delay before the first restart, doubled for each further one; default DefaultBackoff
	BackoffMax  time.Duration // the longest delay; a rank that ran longer starts again at Backoff; default DefaultBackoffMax
	RestartAll  bool          // when a rank fails, restart the ranks of all nodes; MaxRestarts then counts for the whole job
	Stateless   bool          // the ranks may start a new world without proof that the old one has ended (SERRY_STATELESS)
	FailFast    bool          // when a rank fails with no restart left, stop all ranks instead of letting them continue
	Grace       time.Duration // the time from a stop signal or an unnoticed eviction to SIGKILL; default DefaultGrace

	// Terminal, if set, is the input of all ranks, as under torchrun. Otherwise they have none. With it, a line that a rank leaves open,
	// such as a debugger's prompt, is shown too.
	Terminal *os.File

	// Stdout and Stderr receive the ranks' output in whole lines, each prefixed with its rank. Nil discards the output.
	Stdout, Stderr io.Writer
	Color          bool // colour the rank prefix
	// Untagged passes Stdout and Stderr directly to the ranks, so their lines have no prefix, and are not lost if the launcher is killed.
	// Without Untagged, the ranks would then write to a broken pipe, which pg.FromEnv makes harmless (SERRY_PIPED).
	Untagged bool
	LogDir   string // if set, each rank's output also goes to the file rank-N.log there
	// Hide, if set, reports whether a stream (0 stdout, 1 stderr) of a local rank is kept from Stdout and Stderr. It still goes
	// to the rank's log file. It has no effect with Untagged.
	Hide func(localRank, stream int) bool

	Role string // what the ranks get in ROLE_NAME; default "default"

	// OnEvent, if set, receives the events, one at a time and in order. It may call any method of the Launcher except Wait and Close.
	OnEvent func(Event)
	Log     *slog.Logger // warnings; nil drops them

	named bool // RunID was given, and is not the default
}

// UsageError reports an invalid Config.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }

// Unwrap returns all of the Config's faults, joined.
func (e *UsageError) Unwrap() error { return e.Err }

// ExitStatus returns 2, the exit status for a wrong command line.
func (e *UsageError) ExitStatus() int { return 2 }

// StartError reports that the program cannot be started.
type StartError struct {
	Code int // as in a shell: 127 if the program is missing, 126 if it cannot be executed
	Err  error
}

func (e *StartError) Error() string { return e.Err.Error() }

// Unwrap returns the operating system's error.
func (e *StartError) Unwrap() error { return e.Err }

// ExitStatus returns Code.
func (e *StartError) ExitStatus() int { return e.Code }

func startError(err error) *StartError {
	code := 126
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, exec.ErrNotFound) {
		code = 127
	}
	return &StartError{code, err}
}

var torchTLSVariables = []string{
	"TORCH_TCPSTORE_TLS_PSK", "TORCH_TCPSTORE_TLS_CERT", "TORCH_TCPSTORE_TLS_KEY", "TORCH_TCPSTORE_TLS_CA",
}

// fill sets the defaults, validates the Config, and resolves the program's path. A *UsageError lists all faults at once.
func (c *Config) fill() error {
	def := func(d *time.Duration, v time.Duration) {
		if *d == 0 {
			*d = v
		}
	}
	def(&c.Grace, DefaultGrace)
	def(&c.Backoff, DefaultBackoff)
	def(&c.BackoffMax, DefaultBackoffMax)
	if c.Ranks == 0 {
		c.Ranks = 1
	}
	if c.Nodes == 0 {
		c.Nodes = 1
	}
	if c.MinNodes == 0 {
		c.MinNodes = c.Nodes
	}
	if c.Role == "" {
		c.Role = "default"
	}
	c.named = c.RunID != ""
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Stdout == nil {
		c.Stdout = io.Discard
	}
	if c.Stderr == nil {
		c.Stderr = io.Discard
	}
	var faults []error
	fault := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }
	if len(c.Command) == 0 {
		fault("no program to start")
	}
	if c.Ranks < 0 || c.Nodes < 0 {
		fault("%d nodes of %d ranks: want at least 1", c.Nodes, c.Ranks)
	} else if c.Node < 0 || c.Node >= c.Nodes {
		fault("node %d of %d: nodes are numbered from 0", c.Node, c.Nodes)
	}
	if c.Grace < 0 || c.Backoff < 0 {
		fault("a grace of %v, a back-off of %v: want a duration of 0 or more", c.Grace, c.Backoff)
	}
	if c.BackoffMax < c.Backoff {
		fault("a longest back-off (%v) below the first (%v)", c.BackoffMax, c.Backoff)
	}
	if c.MaxRestarts < Unlimited {
		fault("%d restarts: 0 is none, %d is no limit", c.MaxRestarts, Unlimited)
	}
	for _, variable := range c.Env {
		// With any of these, torch's client speaks TLS, and would wait for the launcher's store in vain.
		name, value, _ := strings.Cut(variable, "=")
		if slices.Contains(torchTLSVariables, name) && value != "" {
			fault("%s is set, but the TCPStore of serry run has no TLS; unset it, or use torchrun", name)
		}
	}
	if err := c.fillRendezvous(); err != nil {
		faults = append(faults, fmt.Errorf("--rdzv: %w", err))
	}
	if len(faults) > 0 {
		return &UsageError{errors.Join(faults...)}
	}
	path, err := exec.LookPath(c.Command[0])
	if err != nil {
		return startError(fmt.Errorf("cannot start %s: %w", c.Command[0], err))
	}
	c.Command = append([]string{path}, c.Command[1:]...)
	return nil
}

func (c *Config) fillRendezvous() error {
	if c.Rendezvous == "" {
		if c.Nodes > 1 {
			return errors.New("several nodes need a rendezvous: give all of them the same host:port of node 0")
		}
		c.Rendezvous = "127.0.0.1:0"
	}
	if masked := redact.URL(c.Rendezvous); masked != c.Rendezvous {
		return fmt.Errorf("rendezvous %s: a rendezvous takes no user or password", masked)
	}
	scheme, addr, external := strings.Cut(c.Rendezvous, "://")
	if !external {
		addr = c.Rendezvous
	} else if scheme != "tcp" && scheme != "torch" {
		return fmt.Errorf("rendezvous %s: write tcp://host:port or torch://host:port for a server that is already running", c.Rendezvous)
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("rendezvous %s: write host:port (%w)", c.Rendezvous, err)
	}
	n, err := strconv.ParseUint(port, 10, 16)
	switch {
	case err != nil:
		return fmt.Errorf("rendezvous %s: the port must be a number up to 65535", c.Rendezvous)
	case host == "":
		return fmt.Errorf("rendezvous %s: the host is missing; give a name or address that all ranks can reach", c.Rendezvous)
	case n == 0 && (c.Nodes > 1 || external):
		return fmt.Errorf("rendezvous %s: port 0 works only on a single node, because other nodes must know the port", c.Rendezvous)
	case external && c.RunID == "":
		return fmt.Errorf("rendezvous %s: a shared rendezvous needs a run id (--run-id) to separate this job from others", c.Rendezvous)
	}
	if c.RunID == "" && c.Node == 0 { // the other nodes adopt node 0's run id; see adoptRunID
		c.RunID = addr // stable, so that a host restarted with the same arguments finds its run
		if n == 0 {
			c.RunID = randomID()
		}
	}
	return nil
}

// serves reports whether this launcher is to serve the rendezvous.
func (c *Config) serves() bool { return c.Node == 0 && !c.externalRendezvous() }

// externalRendezvous reports whether the rendezvous is an external server, which is already running and may outlive this run.
func (c *Config) externalRendezvous() bool { return strings.Contains(c.Rendezvous, "://") }

// founders returns the number of ranks that start the world.
func (c *Config) founders() int { return c.MinNodes * c.Ranks }

// isLate reports whether this host only joins a running world.
func (c *Config) isLate() bool { return c.Node >= c.MinNodes }

// knownNodes returns how many hosts the world has at least, once this one is in it.
func (c *Config) knownNodes() int { return max(c.MinNodes, c.Node+1) }

func randomID() string {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails
	return hex.EncodeToString(b[:])
}
