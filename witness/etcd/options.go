package etcd

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

// Options describes how to connect to an etcd cluster.
type Options struct {
	Endpoints   []string // host:port, without a scheme
	Prefix      string   // the key prefix (default serry)
	User        string
	Password    string
	Secure      bool          // use TLS; CACert, Cert and Key also imply it
	CACert      string        // file with the CA of the etcd's certificate (default: the system's)
	Cert, Key   string        // files with the client's certificate and its key
	TTL         time.Duration // how long the register outlives the world's last member (default 24 h, at least 4 s)
	DialTimeout time.Duration // default 5 s; also the timeout of requests that have no deadline
}

// Parse reads a URL; see the package comment.
func Parse(s string) (Options, error) {
	c, err := parse(s)
	if err != nil {
		return Options{}, err
	}
	return Options{
		Endpoints: c.Members, Prefix: c.Prefix, User: c.User, Password: c.Password, Secure: c.Secure, CACert: c.CACert, Cert: c.Cert, Key: c.Key, TTL: c.TTL,
	}, nil
}

func parse(url string) (etcdclient.Config, error) {
	c, err := etcdclient.Parse(url)
	if err != nil {
		return c, fmt.Errorf("witness: %s: %w", redact.URL(url), err)
	}
	return c, nil
}

func (o *Options) config() etcdclient.Config {
	return etcdclient.Config{
		Members: o.Endpoints, User: o.User, Password: o.Password, Secure: o.Secure, CACert: o.CACert, Cert: o.Cert, Key: o.Key, TTL: o.TTL,
		Timeout: o.DialTimeout, Prefix: o.Prefix,
	}
}
