package transfer

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/internal/transport/peernet"
)

const (
	keyPrefix = "serry/engines/"
	// ownerTimeout is how long the owner of a name has to answer before the name is taken over.
	ownerTimeout = 3 * time.Second
)

// directory maps names to addresses through a metadata service.
type directory struct {
	client *metadata.Client
	log    *slog.Logger
}

// record is the value that an engine publishes under its name.
type record struct {
	TCP     []string `json:"tcp"` // for human readers; peers use Address
	Address []byte   `json:"address"`
}

func parseRecord(b []byte) (peernet.Address, error) {
	var r record
	if err := json.Unmarshal(b, &r); err != nil {
		return peernet.Address{}, err
	}
	return peernet.ParseAddress(r.Address)
}

func openDirectory(ctx context.Context, url string, log *slog.Logger) (*directory, error) {
	client, err := metadata.Open(ctx, url, log)
	if errors.Is(err, metadata.ErrURL) {
		return nil, classified{err, ErrInvalid}
	} else if err != nil {
		return nil, classified{err, ErrUnreachable}
	}
	return &directory{client, log}, nil
}

// serverOf returns a "host:port" on the route to the first server in a metadata URL, or "".
func serverOf(url string) string {
	if _, rest, ok := strings.Cut(url, "://"); ok {
		url = rest
	}
	url, _, _ = strings.Cut(url, "/")
	url = url[strings.LastIndex(url, "@")+1:]
	url, _, _ = strings.Cut(url, ",")
	url = strings.TrimSpace(url)
	if url == "" {
		return ""
	}
	if _, _, err := net.SplitHostPort(url); err != nil {
		return net.JoinHostPort(strings.Trim(url, "[]"), "1")
	}
	return url
}

// publish claims a name for a channel. An earlier owner keeps it only if it still answers.
func (d *directory) publish(ctx context.Context, name string, c *peernet.Channel) error {
	value, err := json.Marshal(record{TCP: c.Address().TCP, Address: c.Address().Encode()})
	if err != nil {
		return err
	}
	owners := make(chan peernet.Address, 1)
	_, err = d.client.Publish(ctx, keyPrefix+name, value, func(ctx context.Context, old []byte) bool {
		owner, err := parseRecord(old)
		if err != nil {
			return true
		}
		if !mayRun(ctx, c, owner) {
			return true
		}
		select {
		case owners <- owner:
		default:
		}
		return false
	})
	if !errors.Is(err, metadata.ErrTaken) {
		return err
	}
	by := "another process"
	if len(owners) > 0 {
		by = "the engine at " + strings.Join((<-owners).TCP, ", ")
	}
	return fmt.Errorf("cannot publish %q: %w by %s; give each engine its own name, or wait 30 s if that one has died", name, ErrNameTaken, by)
}

// mayRun reports whether the owner of a name may still be running. That is so if it answers a ping, or if it cannot be pinged because it
// listens only on the loopback interface of another host.
func mayRun(ctx context.Context, c *peernet.Channel, owner peernet.Address) bool {
	routable := func(hostport string) bool {
		a, err := netip.ParseAddrPort(hostport)
		return err != nil || !a.Addr().IsLoopback()
	}
	if self := c.Address(); owner.Network != self.Network && owner.Host != self.Host && !slices.ContainsFunc(owner.TCP, routable) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, ownerTimeout)
	defer cancel()
	p := c.Peer(owner)
	defer p.Close()
	_, err := p.Call(ctx, methodPing, nil)
	return err == nil || errors.Is(err, peernet.ErrSecret)
}

// lookup returns the address that is published under a name. The error wraps metadata.ErrNotFound if there is none.
func (d *directory) lookup(ctx context.Context, name string) (peernet.Address, error) {
	b, err := d.client.Get(ctx, keyPrefix+name)
	if err != nil {
		return peernet.Address{}, err
	}
	a, err := parseRecord(b)
	if err != nil {
		return a, fmt.Errorf("its entry in the metadata service is malformed: %w", err)
	}
	return a, nil
}

func (d *directory) close() {
	if err := d.client.Close(); err != nil {
		d.log.Warn("cannot withdraw the engine's name; it expires with its lease", "error", err)
	}
}
