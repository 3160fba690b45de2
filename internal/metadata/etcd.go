package metadata

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/serry-project/serry/internal/etcdlogin"
	"github.com/serry-project/serry/internal/fork"
	"github.com/serry-project/serry/internal/redact"
)

// etcdBackend stores keys under their own names, as Mooncake does. All keys of one client share a lease.
type etcdBackend struct {
	client  *clientv3.Client
	seconds int64
	lease   atomic.Int64 // 0: none has been granted, or it has expired
}

// etcdConfig reads "[user:password@]host[:port][,host[:port]...][?cacert=FILE&cert=FILE&key=FILE]".
func etcdConfig(address string, secure bool) (c clientv3.Config, err error) {
	address, query, _ := strings.Cut(address, "?")
	if at := strings.LastIndexByte(address, '@'); at >= 0 {
		user, password, _ := strings.Cut(address[:at], ":")
		user, err1 := url.PathUnescape(user)
		password, err2 := url.PathUnescape(password)
		if err1 != nil || err2 != nil {
			return c, fmt.Errorf("percent-encode %% in the user name and password: %w", ErrURL)
		}
		c.DialOptions, address = etcdlogin.DialOptions(user, password), address[at+1:]
	}
	options, err := url.ParseQuery(query)
	if err != nil {
		return c, fmt.Errorf("malformed options: %w", ErrURL)
	}
	for name := range options {
		if name != "cacert" && name != "cert" && name != "key" {
			return c, fmt.Errorf("unknown option %q (there are cacert, cert and key): %w", name, ErrURL)
		}
	}
	scheme := "http://"
	if secure || len(options) > 0 {
		scheme = "https://"
		files := transport.TLSInfo{TrustedCAFile: options.Get("cacert"), CertFile: options.Get("cert"), KeyFile: options.Get("key")}
		if c.TLS, err = files.ClientConfig(); err != nil {
			return c, err
		}
	}
	for host := range strings.FieldsFuncSeq(address, func(r rune) bool { return strings.ContainsRune(",; ", r) }) {
		host = strings.TrimSuffix(strings.TrimPrefix(host, "etcd://"), "/")
		if strings.Contains(host, "/") {
			return c, fmt.Errorf("an etcd URL has no path: %w", ErrURL)
		}
		if _, _, err := net.SplitHostPort(host); err != nil {
			host = net.JoinHostPort(strings.Trim(host, "[]"), "2379")
		}
		c.Endpoints = append(c.Endpoints, scheme+host)
	}
	if len(c.Endpoints) == 0 {
		return c, fmt.Errorf("no host: %w", ErrURL)
	}
	return c, nil
}

func newEtcd(address string, secure bool, lease time.Duration) (backend, error) {
	client, err := etcdClient(address, secure)
	if err != nil {
		return nil, err
	}
	return &etcdBackend{client: client, seconds: max(1, int64(lease/time.Second))}, nil
}

// EtcdClient returns a client for an etcd:// or etcds:// URL, as Open reads it. It does not wait for a connection.
func EtcdClient(url string) (*clientv3.Client, error) {
	scheme, rest, found := strings.Cut(strings.TrimSpace(url), "://")
	if !found {
		scheme, rest = "etcd", scheme
	}
	if scheme = strings.ToLower(scheme); scheme != "etcd" && scheme != "etcds" || redact.Unescaped("etcd://"+strings.ReplaceAll(rest, ";", ",")) {
		return nil, errors.New("want etcd://host:2379,host2:2379, with / and ? in a password percent-encoded")
	}
	return etcdClient(rest, scheme == "etcds")
}

func etcdClient(address string, secure bool) (*clientv3.Client, error) {
	c, err := etcdConfig(address, secure)
	if err != nil {
		return nil, err
	}
	c.Logger, c.DialKeepAliveTime, c.DialKeepAliveTimeout = zap.NewNop(), 10*time.Second, requestTimeout
	c.DialOptions = append(c.DialOptions,
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return (&net.Dialer{Control: fork.Control}).DialContext(ctx, "tcp", address)
		}),
		grpc.WithConnectParams(grpc.ConnectParams{ // gRPC's own back-off grows beyond the lease
			Backoff: backoff.Config{BaseDelay: time.Second, Multiplier: 1, Jitter: 0.2, MaxDelay: time.Second}, MinConnectTimeout: requestTimeout,
		}))
	return clientv3.New(c)
}

func (e *etcdBackend) get(ctx context.Context, key string) ([]byte, error) {
	r, err := e.client.Get(ctx, key)
	if err != nil || len(r.Kvs) == 0 {
		return nil, err
	}
	return append([]byte{}, r.Kvs[0].Value...), nil
}

func (e *etcdBackend) swap(ctx context.Context, key string, old, value []byte) error {
	unchanged := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
	if old != nil {
		unchanged = clientv3.Compare(clientv3.Value(key), "=", string(old))
	}
	for {
		op, lease := clientv3.OpDelete(key), e.lease.Load()
		if value != nil && lease == 0 {
			granted, err := e.client.Grant(ctx, e.seconds)
			if err != nil {
				return err
			}
			e.lease.CompareAndSwap(0, int64(granted.ID))
			continue
		}
		if value != nil {
			op = clientv3.OpPut(key, string(value), clientv3.WithLease(clientv3.LeaseID(lease)))
		}
		r, err := e.client.Txn(ctx).If(unchanged).Then(op).Commit()
		switch {
		case errors.Is(err, rpctypes.ErrLeaseNotFound):
			e.lease.CompareAndSwap(lease, 0)
		case err == nil && !r.Succeeded:
			return errConflict
		default:
			return err
		}
	}
}

func (e *etcdBackend) renew(ctx context.Context, key string, value []byte) error {
	_, err := e.client.KeepAliveOnce(ctx, clientv3.LeaseID(e.lease.Load()))
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return e.swap(ctx, key, value, value)
	}
	return err
}

func (e *etcdBackend) addr() string {
	_, addr, _ := strings.Cut(e.client.Endpoints()[0], "://")
	return addr
}

func (e *etcdBackend) close() { _ = e.client.Close() }
