package rendezvous

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/localaddr"
	"github.com/serry-project/serry/internal/base/redact"
)

// Env describes this process and its world, as the environment variables give them.
type Env struct {
	Rank, Size int // 0 <= Rank < Size

	// LocalRank and LocalSize give the position among the ranks that one launcher started on this host. If that is unknown, LocalRank is -1
	// and LocalSize is 0.
	LocalRank, LocalSize int

	RunID   string // the same for all ranks of one run; may be empty
	Attempt int    // how often this host's torchrun agent has restarted its workers; hosts may differ

	// Rejoin is the number of times that this rank was started before. If it is positive, the rank joins an existing world and never
	// founds one.
	Rejoin int
	Peers  []string // addresses of members, one of which is enough to join

	Rendezvous string // URL of the store
	Served     bool   // no launcher serves the store, so the ranks do: first rank 0, and a survivor if that dies (see Keep)
	Hosts      bool   // this process serves the store, until it closes the Store
	NoStore    error  // why FromEnv returned no Store; only for a rank that rejoins and has Peers
}

// EnvError reports an environment variable that is missing or invalid.
type EnvError struct {
	Name, Value string // the variable's name and value
	Reason      string
}

func (e *EnvError) Error() string {
	if e.Value == "" {
		return fmt.Sprintf("environment: %s is not set: %s", e.Name, e.Reason)
	}
	return fmt.Sprintf("environment: %s=%q: %s", e.Name, redact.URL(e.Value), e.Reason)
}

const (
	howToStart   = "start the program with `serry run -n 4 -- program`, torchrun, srun or mpirun"
	rejoinTries  = 2 * time.Second // how long a rank tries to reach the store if it has Peers, and so can join without it
	prefixOfOurs = "serry"
)

// FromEnv opens the rendezvous that these variables of getenv describe:
//
//	SERRY_RENDEZVOUS   URL for Open; serry run sets it
//	SERRY_REJOIN       how often this rank was started before; if above 0, it only joins an existing world
//	SERRY_PEERS        comma-separated addresses of members
//	RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, MASTER_ADDR, MASTER_PORT,
//	TORCHELASTIC_USE_AGENT_STORE, TORCHELASTIC_RUN_ID, TORCHELASTIC_RESTART_COUNT
//	                   as torchrun and serry run set them; the ranks and sizes also as Open MPI and Slurm set them
//
// Without SERRY_RENDEZVOUS, the store is a TCPStore at MASTER_ADDR:MASTER_PORT. If TORCHELASTIC_USE_AGENT_STORE is "True", the launcher
// serves it. Otherwise rank 0 serves it until it closes the Store, and the other ranks connect. A rank that rejoins serves it if no other
// rank does.
//
// The Store prefixes each key with the run ID. It also adds Env.Attempt, except to the keys of package pg. A world outlives its rendezvous,
// so a rank that rejoins and has Peers may fail to reach it. Only then is the Store nil without an error, and Env.NoStore has the reason.
func FromEnv(ctx context.Context, getenv func(string) string) (Store, Env, error) {
	env, err := parseEnv(getenv)
	if err != nil {
		return nil, Env{}, err
	}
	optional := env.Rejoin > 0 && len(env.Peers) > 0
	if env.Rendezvous == "" {
		env.NoStore = &EnvError{Name: "SERRY_RENDEZVOUS", Reason: howToStart}
		return nil, env, nil // no rendezvous is configured, which parseEnv accepts only if the store is optional
	}
	dialCtx := ctx
	if optional {
		var cancel context.CancelFunc
		dialCtx, cancel = context.WithTimeout(ctx, rejoinTries)
		defer cancel()
	}
	store, err := env.open(dialCtx)
	switch {
	case err != nil && optional && ctx.Err() == nil:
		env.NoStore = err
		return nil, env, nil
	case err != nil:
		return nil, Env{}, err
	}
	return env.view(store), env, nil
}

// CheckEnv returns the error with which [FromEnv] would reject these variables, or nil. If they do not identify this process as a rank, it
// checks only those that are set.
func CheckEnv(getenv func(string) string) error {
	if u, _ := knob.Rendezvous.Text(getenv); u != "" {
		if _, _, err := parseURL(u); err != nil {
			return &EnvError{"SERRY_RENDEZVOUS", u, fmt.Sprintf("%v; %s", err, hintURL)}
		}
	}
	if getenv("RANK") == "" && getenv("WORLD_SIZE") == "" {
		return nil
	}
	_, err := parseEnv(getenv)
	return err
}

// prefix returns the prefix that separates the keys of different runs, and of different attempts of one run.
func (e Env) prefix() string {
	parts := []string{prefixOfOurs}
	if e.RunID != "" {
		parts = append(parts, e.RunID)
	}
	if e.Attempt > 0 {
		parts = append(parts, "attempt-"+strconv.Itoa(e.Attempt))
	}
	return strings.Join(parts, "/")
}

// view returns the part of store that belongs to this run. The keys of package pg are not prefixed with the attempt. Each torchrun agent
// counts its own restarts, so the ranks of one round may disagree on that number, and package pg tells the rounds apart by itself.
func (e Env) view(store Store) Store {
	return &prefixed{store: store, prefix: e.prefix() + "/", worlds: Env{RunID: e.RunID}.prefix() + "/"}
}

// envReader reads environment variables, and keeps the first error in err.
type envReader struct {
	getenv func(string) string
	err    error
}

func (r *envReader) text(k *knob.Knob[string]) string {
	value, _ := k.Text(r.getenv)
	return value
}

// optional returns the value of a variable, or missing if the variable is absent or invalid. An invalid value is not an error, because
// trainers set LOCAL_RANK to -1 to mean that there is none.
func (r *envReader) optional(k *knob.Knob[int], missing int) int {
	if n, set, err := k.LookupIn(r.getenv); set && err == nil {
		return n
	}
	return missing
}

func (r *envReader) number(k *knob.Knob[int]) int {
	n, _, err := k.LookupIn(r.getenv)
	if bad := (*knob.Error)(nil); errors.As(err, &bad) && r.err == nil {
		r.err = &EnvError{bad.Name, bad.Value, "want " + bad.Allowed}
	}
	return n
}

func (r *envReader) required(k *knob.Knob[int]) int {
	if _, from := k.Text(r.getenv); from == "" && r.err == nil {
		r.err = &EnvError{Name: k.Name(), Reason: howToStart}
	}
	return r.number(k)
}

func parseEnv(getenv func(string) string) (Env, error) {
	r := &envReader{getenv: getenv}
	env := Env{
		Rank:       r.required(knob.Rank),
		Size:       r.required(knob.WorldSize),
		LocalRank:  r.optional(knob.LocalRank, -1),
		LocalSize:  r.optional(knob.LocalWorldSize, 0),
		RunID:      r.text(knob.ElasticRunID),
		Attempt:    r.number(knob.ElasticRestartCount),
		Rejoin:     r.number(knob.Rejoin),
		Rendezvous: r.text(knob.Rendezvous),
	}
	env.Peers, _, _ = knob.Peers.LookupIn(getenv)
	if r.err == nil && env.Rank >= env.Size {
		_, rank := knob.Rank.Text(getenv)
		_, size := knob.WorldSize.Text(getenv)
		r.err = &EnvError{rank, strconv.Itoa(env.Rank), fmt.Sprintf("must be less than %s, which is %d", size, env.Size)}
	}
	if r.err != nil || env.Rendezvous != "" {
		return env, r.err
	}
	addr := strings.Trim(r.text(knob.MasterAddr), "[]")
	switch {
	case addr == "" && env.Rejoin > 0 && len(env.Peers) > 0:
		return env, nil
	case addr == "":
		return env, &EnvError{Name: "SERRY_RENDEZVOUS", Reason: "neither is MASTER_ADDR; set MASTER_ADDR and MASTER_PORT to a free port on the host of rank 0, " +
			"or start the program with `serry run` or torchrun"}
	}
	env.Rendezvous = "torch://" + net.JoinHostPort(addr, strconv.Itoa(r.required(knob.MasterPort)))
	agent, _, _ := knob.ElasticUseAgentStore.LookupIn(getenv)
	env.Served = !agent
	return env, r.err
}

// open connects to the store, or starts to serve it if this rank should.
func (e *Env) open(ctx context.Context) (Store, error) {
	if !e.Served || e.Rank > 0 && e.Rejoin == 0 {
		return Open(ctx, e.Rendezvous)
	}
	if e.Rejoin > 0 && e.serverIsUp(ctx) {
		return Open(ctx, e.Rendezvous)
	}
	store, err := e.host(ctx)
	switch {
	case err == nil:
		e.Hosts = true
		return store, nil
	case e.Rejoin > 0 || isInUse(err) && e.serverIsUp(ctx): // another rank has taken over as the server after this rank's predecessor died
		return Open(ctx, e.Rendezvous)
	}
	return nil, err
}

// serverIsUp reports whether a server is running at e.Rendezvous now.
func (e Env) serverIsUp(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, rejoinTries/2)
	defer cancel()
	_, addr, _ := strings.Cut(e.Rendezvous, "://")
	conn, err := probeServer(ctx, addr)
	if err != nil {
		return false
	}
	return conn.Close() == nil
}

// hosted is the Store of the process that runs the server. Close stops the server too.
type hosted struct {
	Store
	server *Server
}

func (h *hosted) Close() error {
	_ = h.Store.Close()
	return h.server.Close()
}

// host starts the server for the store of e. If the store's address does not belong to this host, only rank 0 may listen on all addresses
// instead. Any other rank is then probably on a different host.
func (e Env) host(ctx context.Context) (Store, error) {
	_, addr, _ := strings.Cut(e.Rendezvous, "://")
	listen := Listen
	switch {
	case e.Rank == 0 && e.LocalSize != e.Size:
		listen = ListenForHosts
	case e.Rank == 0:
		listen = listenBehindProxy
	case e.LocalSize != e.Size:
		addr = reachable(addr)
	}
	server, err := listen(ctx, addr, nil)
	if err != nil {
		return nil, err
	}
	return &hosted{server.Store(), server}, nil
}

// ListenForHosts is like [Listen], for an address by which other hosts know this one. In three cases it listens on all addresses instead,
// as torch does. The first is a name that resolves to loopback on this host. The second is an address that this host does not have, such as
// one behind NAT or of a Kubernetes Service. The third is a name that does not resolve yet, such as that of a pod that has just started.
func ListenForHosts(ctx context.Context, addr string, log *slog.Logger) (*Server, error) {
	server, err := listenBehindProxy(ctx, reachable(addr), log)
	lookup, failed := errors.AsType[*net.DNSError](err)
	if !failed || ctx.Err() != nil {
		return server, err
	}
	if log != nil {
		log.Warn("the rendezvous's host name does not resolve yet; listening on all addresses", "err", lookup)
	}
	_, port, _ := net.SplitHostPort(addr)
	return Listen(ctx, ":"+port, log)
}

// listenBehindProxy is like Listen, but listens on all addresses if addr does not belong to this host.
func listenBehindProxy(ctx context.Context, addr string, log *slog.Logger) (*Server, error) {
	server, err := Listen(ctx, addr, log)
	if errors.Is(err, syscall.EADDRNOTAVAIL) {
		_, port, _ := net.SplitHostPort(addr)
		return Listen(ctx, ":"+port, log)
	}
	return server, err
}

// reachable replaces a host name that resolves to loopback by the wildcard address.
func reachable(addr string) string {
	if host, port, err := net.SplitHostPort(addr); err == nil && localaddr.LoopbackAlias(host) {
		return ":" + port
	}
	return addr
}
