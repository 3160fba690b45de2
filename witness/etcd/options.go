package etcd

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

// Options say which etcd, and how to speak to it.
type Options struct {
	Endpoints   []string // host:port, without a scheme
	Prefix      string   // of the keys (default serry)
	User        string
	Password    string
	Secure      bool          // TLS; so do the next three
	CACert      string        // file with the CA of the etcd's certificate (default: the system's)
	Cert, Key   string        // files of the client's certificate
	TTL         time.Duration // after which the register of a world without members expires (default 24 h, at least 4 s)
	DialTimeout time.Duration // default 5 s; also for questions that have no deadline
}

// Parse reads a URL; see the package comment.
func Parse(s string) (Options, error) {
	c, err := etcdclient.Parse(s)
	if err != nil {
		return Options{}, fmt.Errorf("witness: %s: %w", redact.URL(s), err)
	}
	return Options{
		Endpoints: c.Members, Prefix: c.Prefix, User: c.User, Password: c.Password, Secure: c.Secure, CACert: c.CACert, Cert: c.Cert, Key: c.Key, TTL: c.TTL,
	}, nil
}

func (o *Options) config() etcdclient.Config {
	return etcdclient.Config{
		Members: o.Endpoints, User: o.User, Password: o.Password, Secure: o.Secure, CACert: o.CACert, Cert: o.Cert, Key: o.Key, TTL: o.TTL,
		Timeout: o.DialTimeout,
	}
}
