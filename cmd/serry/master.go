package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/admin"
	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/store/master"
)

const masterPort = "50051"

const masterHelp = `Run the metadata service of a KV store, until Ctrl-C or SIGTERM (exit code 0). It knows where each object is. The objects
themselves are in the memory and on the disks of clients, such as serry store serve.

A master that restarts with the same state gets all objects back from their owners. The state is small. By default it is in
$XDG_STATE_HOME/serry/master-PORT, or else ~/.local/state/serry/master-PORT. With --etcd it is in etcd, and the masters that
share it elect a leader.

--http serves the status page, Prometheus metrics and the admin routes. Unless it is on loopback, calls that change anything
need the token in SERRY_ADMIN_TOKEN or --token-file. Set SERRY_SECRET or SERRY_SECRET_FILE here and in all clients to
authenticate them, and SERRY_ENCRYPT=on to encrypt their traffic.`

const masterExample = `  serry master
  serry master --listen 10.0.0.1 --dir /var/lib/serry --quota team-a=200GB
  serry master --etcd etcd://e1:2379,e2:2379,e3:2379`

// masterFlags are the flags of serry master.
type masterFlags struct {
	master.Config
	events                    eventFlags
	tls                       tlsFlags
	http, metadata, tokenFile string
	ephemeral, json           bool
}

func masterCommand() *cobra.Command {
	m := &masterFlags{Config: master.Config{Quotas: map[string]int64{}}}
	cmd := &cobra.Command{
		Use: "master", Short: "Run the metadata service of a KV store", Long: masterHelp, Example: masterExample, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s := catch()
			defer s.release()
			return storeExit(m.run(cmd, s), s)
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.StringVar(&m.Listen, "listen", "", "host or interface, with an optional :port; 0.0.0.0 for all addresses "+
		"(default 127.0.0.1:"+masterPort+"; with --etcd, the address of the route to it)")
	f.StringVar(&m.Dir, "dir", "", "directory of the state")
	f.BoolVar(&m.ephemeral, "ephemeral", false, "keep no state, so a restart begins an empty pool (the default with port 0)")
	f.StringVar(&m.Etcd, "etcd", "", "keep the state in etcd and elect a leader: etcd://host:2379,host2:2379")
	f.StringVar(&m.Cluster, "cluster", "default", "name that tells apart the pools in one etcd")
	f.StringVar(&m.http, "http", "127.0.0.1:9003", "host:port of the status page, metrics and admin routes, or off")
	f.StringVar(&m.tokenFile, "token-file", "", "`file` with the admin token, instead of SERRY_ADMIN_TOKEN")
	f.StringVar(&m.metadata, "metadata", "off", "host:port on which to run serry metadata as well")
	m.tls.add(f)
	durationFlag(f, &m.ClientTTL, "client-ttl", 10*time.Second, "a client that is silent for so long loses its leases, and its segments count as away")
	durationFlag(f, &m.LeaseTime, "lease-time", 10*time.Second, "how long an object counts as leased after a lookup")
	durationFlag(f, &m.SoftPinTime, "soft-pin-time", 30*time.Minute, "how long a soft pin lasts after the object's last use, unless its put says")
	f.Float64Var(&m.HighWatermark, "high-watermark", 0.95, "share of all memory at which eviction begins")
	f.Float64Var(&m.EvictionRatio, "eviction-ratio", 0.02, "share of all memory that eviction then frees")
	f.BoolVar(&m.NoEviction, "no-eviction", false, "refuse puts into a full pool instead of evicting; objects still move from memory to disks")
	f.BoolVar(&m.KeepSoftPinned, "keep-soft-pinned", false, "never evict an object while its soft pin lasts")
	f.Int64Var(&m.MaxObjects, "max-objects", 50_000_000, "evict objects beyond this number, to bound the master's memory")
	f.BoolVar(&m.PreferLocal, "prefer-local", false, "put objects into the memory of their writer, and then of its host, while that has room")
	f.BoolVar(&m.RandomPlacement, "random-placement", false, "spread the objects of a batch or a prompt over all owners, instead of keeping them together")
	f.BoolVar(&m.OffloadOnEvict, "offload-on-evict", false, "write objects to a disk when they are evicted, not as soon as they are put")
	f.IntVar(&m.PromoteAfter, "promote-after", 2, "number of gets that bring an object from a disk back into memory; 0 for never")
	f.Var(quotasValue(m.Quotas), "quota", "limit on a tenant's memory, replicas included; may be repeated")
	f.BoolVar(&m.StrictTenants, "strict-tenants", false, "refuse the puts of tenants that have no quota")
	m.events.add(f)
	f.BoolVar(&m.json, "json", false, "print the addresses as one line of JSON")
	groupFlags(cmd,
		flagGroup{"Addresses and state", "listen http dir etcd cluster ephemeral metadata"},
		flagGroup{"Security", "token-file tls-cert tls-key tls-ca"},
		flagGroup{"Eviction and placement", "high-watermark eviction-ratio no-eviction keep-soft-pinned max-objects prefer-local " +
			"random-placement offload-on-evict promote-after"},
		flagGroup{"Tenants", "quota strict-tenants"},
		flagGroup{"Times", "client-ttl lease-time soft-pin-time"},
		flagGroup{"KV events", "kv-events kv-events-queue kv-events-backend-id kv-events-model-name kv-events-block-size " +
			"kv-events-additional-salt kv-events-lora-name kv-events-dp-rank kv-events-no-legacy"})
	return cmd
}

// resolve completes the configuration. In master.Config a zero means the default, so a zero that the user typed is refused or translated.
func (m *masterFlags) resolve(stderr io.Writer) (err error) {
	host, port, err := net.SplitHostPort(strings.TrimSpace(m.Listen))
	if err != nil {
		host, port = strings.Trim(m.Listen, "[] "), masterPort
	}
	number, badPort := strconv.ParseUint(port, 10, 16)
	_, onlyPort := strconv.Atoi(host)
	var wrong string
	switch {
	case badPort != nil || onlyPort == nil || strings.Contains(host, "/"):
		wrong = fmt.Sprintf("--listen %q: want host, host:port or :port, with a port from 0 to 65535", m.Listen)
	case m.Dir != "" && m.Etcd != "" || m.ephemeral && m.Dir+m.Etcd != "":
		wrong = "give only one of --dir, --etcd and --ephemeral"
	case m.ClientTTL <= 0 || m.LeaseTime <= 0 || m.SoftPinTime <= 0:
		wrong = "--client-ttl, --lease-time and --soft-pin-time must be above 0"
	case m.HighWatermark == 0 || m.EvictionRatio == 0 || m.MaxObjects == 0:
		wrong = "--high-watermark, --eviction-ratio and --max-objects must be above 0; to turn eviction off, give --no-eviction"
	}
	if wrong != "" {
		return &exitCode{exitUsage, errors.New(wrong)}
	}
	m.Listen, m.PromoteAfter = net.JoinHostPort(host, port), cmp.Or(m.PromoteAfter, -1)
	if m.Dir == "" && m.Etcd == "" && !m.ephemeral && number != 0 {
		if m.Dir, err = defaultStateDir(number); err != nil {
			fmt.Fprintf(stderr, "serry: keeping no state, so a restart will begin an empty pool; name a directory with --dir: %v\n", err)
		}
	}
	m.TLS, err = m.tls.config()
	return err
}

func defaultStateDir(port uint64) (string, error) {
	base, _ := knob.XDGStateHome.Get()
	if !filepath.IsAbs(base) {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", err
		}
		base = filepath.Join(home, ".local", "state")
	}
	dir := filepath.Join(base, "serry", fmt.Sprint("master-", port))
	// A directory that exists is always used: the master then reports what is wrong with it, and does not abandon its pool.
	if _, err := os.Stat(dir); err != nil {
		if err := outfile.Dir("cannot create", dir); err != nil {
			return "", err
		}
	}
	return dir, nil
}

// token returns a function that gives the present admin token.
func (m *masterFlags) token() (func() string, error) {
	if m.tokenFile != "" {
		file, err := keyfile.Text(m.tokenFile, nil, keyfile.Token)
		if err != nil {
			return nil, fmt.Errorf("--token-file: %w", err)
		}
		return file.Get, nil
	}
	token := knob.AdminToken.Value()
	if _, err := keyfile.Token(token); err != nil {
		return nil, fmt.Errorf("SERRY_ADMIN_TOKEN: %w", err)
	}
	return func() string { return token }, nil
}

// masterAddresses is what serry master prints when it listens.
type masterAddresses struct {
	Address  string `json:"address"`
	HTTP     string `json:"http,omitempty"`
	Metadata string `json:"metadata,omitempty"`
	Events   string `json:"kv_events,omitempty"`
	State    string `json:"state,omitempty"`
}

func (m *masterFlags) run(cmd *cobra.Command, s *signals) error {
	if err := m.resolve(cmd.ErrOrStderr()); err != nil {
		return err
	}
	token, err := m.token()
	if err != nil {
		return err
	}
	var web, names net.Listener
	if m.http != "off" {
		// If the default port is taken, use a free one, so that several masters can run on one host without setting --http.
		web, err = listenFlag("--http", m.http)
		if errors.Is(err, errPortInUse) && !cmd.Flags().Changed("http") {
			web, err = listenFlag("--http", "127.0.0.1:0")
		}
		if err != nil {
			return err
		}
		defer web.Close()
	}
	if m.metadata != "off" {
		if names, err = listenFlag("--metadata", m.metadata); err != nil {
			return err
		}
		defer names.Close()
	}
	events, err := m.events.listen(cmd.Flags(), cmd.ErrOrStderr())
	if err != nil {
		return err
	}
	if events != nil {
		defer events.Close()
	}
	server, err := master.Start(s.ctx, m.Config)
	if err != nil {
		return err
	}
	defer server.Close()

	addresses, ended := masterAddresses{Address: server.Addr(), State: cmp.Or(m.Dir, redact.URL(m.Etcd))}, make(chan error, 2)
	var counters *kvevents.Counters
	if events != nil {
		var stop func()
		counters, stop = m.events.publish(server, m.Cluster, events)
		defer stop()
		addresses.Events = "tcp" + strings.TrimPrefix(httpURL(events, ""), "http")
	}
	if web != nil {
		handler := admin.New(server, web.Addr(), token, m.tls.files)
		handler.Events = counters
		defer handler.Close()
		defer serveHTTP(web, handler, 6*time.Minute, ended).Close()
		addresses.HTTP = httpURL(web, "/")
	}
	if names != nil {
		defer serveHTTP(names, metadata.NewServer(), time.Minute, ended).Close()
		addresses.Metadata = httpURL(names, "/metadata")
	}
	addresses.print(cmd.OutOrStdout(), m.json)
	select {
	case err := <-ended:
		return err
	case <-s.ctx.Done():
		return nil
	}
}

func (a masterAddresses) print(out io.Writer, asJSON bool) {
	if asJSON {
		_ = json.NewEncoder(out).Encode(a)
		return
	}
	for _, line := range [][2]string{{"master", a.Address}, {"status page", a.HTTP}, {"metadata", a.Metadata}, {"KV events", a.Events}, {"state", cmp.Or(a.State, "none")}} {
		if line[1] != "" {
			fmt.Fprintf(out, "%-12s %s\n", line[0], line[1])
		}
	}
}
