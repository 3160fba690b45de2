package transfer

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/internal/transport/rails"
)

// Config configures an Engine. The zero value listens on a free port of 127.0.0.1 and needs no server. A field that is not set takes
// the value of the environment variable that its comment names.
type Config struct {
	// Name is published in Metadata, and tells peers who sent a notification. The default is the engine's "host:port".
	Name string
	// Listen has one entry for each network path: a host or an interface name, with an optional ":port" (SERRY_SOCKET_IFNAME). Batches are
	// spread over all of them, and over those in SERRY_TRANSFER_INTERFACES. If the host is omitted, as in ":7000", it is the local address
	// of the route to Metadata, or else 127.0.0.1. "0.0.0.0" and "::" mean all addresses.
	Listen []string
	// Metadata is the service in which names are published and looked up: "http://host:8080/metadata" or "etcd://host:2379".
	// Without one, peers connect by address.
	Metadata string
	// Endpoint, if set, makes the engine share the listeners that worlds in this process use. Listen must then be empty.
	Endpoint *endpoint.Endpoint

	Secret     string      // authenticates every connection; the same in all peers (SERRY_SECRET_FILE or SERRY_SECRET)
	TLS        *tls.Config // encrypts TCP connections; it serves both ends, turns RDMA off, and replaces SERRY_ENCRYPT
	Links      string      // "auto"; "tcp" for TCP only; or "rdma" to require RDMA and use it within a host too (SERRY_LINKS)
	Devices    string      // the RDMA devices to use, such as "mlx5_0,mlx5_1", or "none" (SERRY_RDMA_DEVICES)
	NoChecksum bool        // leaves the CRC32C out of this engine's TCP data, in both directions (SERRY_CRC=off)

	// Timeout limits Connect, Regions and Notify, unless their context ends earlier (default 30 s). It is also the default timeout of a
	// batch, plus one second for each 100 MB.
	Timeout time.Duration

	MetricsAddr string       // "host:port" at which to serve /metrics (SERRY_TRANSFER_METRICS_ADDR)
	Log         *slog.Logger // default: stderr, at the level of SERRY_LOG
}

// settings is a Config with the environment and the defaults applied.
type settings struct {
	Config
	secret    keyfile.Secret
	socketDir string
	noCMA     bool
}

func (c Config) resolve() (s settings, err error) {
	s.Config = c
	if err := errors.Join(knob.Check()...); err != nil {
		return s, classified{err, ErrInvalid}
	}
	s.Log = knob.Logger(s.Log)
	if err := s.check(); err != nil {
		return s, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	s.Metadata, s.Timeout = strings.TrimSpace(s.Metadata), cmp.Or(s.Timeout, 30*time.Second)
	s.Links = cmp.Or(s.Links, knob.Links.Value())
	if s.secret, err = keyfile.OpenEncrypting(s.Secret, s.TLS != nil, s.Log); err != nil {
		return s, classified{err, ErrInvalid}
	}
	s.NoChecksum, s.socketDir, s.noCMA = s.NoChecksum || !knob.CRC.Value(), knob.SocketDir.Value(), knob.CMA.Value() == "off"
	if strings.EqualFold(s.Metadata, "P2PHANDSHAKE") { // Mooncake's name for no server
		s.Metadata = ""
	}
	warnOfUnknownVariables(s.Log)
	if s.Endpoint == nil {
		if err := cmp.Or(checkListen("Config.Listen", s.Listen), checkListen(knob.TransferInterfaces.Name(), knob.TransferInterfaces.Value())); err != nil {
			return s, err
		}
	}
	if len(s.Listen) == 0 {
		s.Listen = []string{knob.SocketIfname.Value()}
	}
	s.Listen = append(s.Listen[:len(s.Listen):len(s.Listen)], knob.TransferInterfaces.Value()...)
	if knob.CMA.Value() == "any" {
		if err := cma.AllowAny(); err != nil {
			s.Log.Warn("transfers within this host may take two copies", "error", err)
		}
	}
	if addr := knob.TransferMetrics.Value(); s.MetricsAddr == "" && addr != "" {
		s.MetricsAddr, err = metrics.Addr(addr, knob.LocalRank.Value())
	}
	return s, err
}

// openRails returns the engine's RDMA ports, or nil.
func (s *settings) openRails() (*rails.Set, error) {
	switch {
	case s.TLS == nil:
		set, err := rails.Open(s.Links, s.Devices, s.Log)
		if len(set.Ports()) > 0 {
			keyfile.WarnOfPlainText(s.Log)
		}
		return set, err
	case s.Links == "rdma":
		return nil, errors.New("RDMA is forced and TLS is set, but RDMA data is not encrypted: choose one of them")
	}
	return nil, nil
}

func (c *Config) check() error {
	switch {
	case c.Links != "" && c.Links != "auto" && c.Links != "shm" && c.Links != "tcp" && c.Links != "rdma":
		return fmt.Errorf("Config.Links is %q: want auto, tcp or rdma", c.Links)
	case c.Timeout < 0:
		return fmt.Errorf("Config.Timeout is %v: want a positive duration, or 0 for the default", c.Timeout)
	case c.Endpoint != nil && len(c.Listen) > 0:
		return errors.New("Config.Listen and Config.Endpoint are both set: give the addresses to endpoint.Open")
	case c.Name != strings.TrimSpace(c.Name):
		return fmt.Errorf("the name %q starts or ends with a space", c.Name)
	}
	return checkName(c.Name)
}

func checkName(name string) error {
	switch {
	case len(name) > MaxName:
		return fmt.Errorf("a name of %d bytes: at most %d are allowed", len(name), MaxName)
	case !utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl):
		return fmt.Errorf("the name %q is not printable UTF-8", name)
	}
	return nil
}

var unknownVariables sync.Once

func warnOfUnknownVariables(log *slog.Logger) {
	unknownVariables.Do(func() {
		for _, line := range knob.Warnings() {
			log.Warn(line)
		}
	})
}
