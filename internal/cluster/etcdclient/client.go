// Package etcdclient connects the witness, the metadata service and the store to etcd, and parses etcd URLs.
//
// etcd's own client sends requests to the members in turn, and drops a member only when its connection fails. A member that is cut off from
// the others, or is stopped, then fails a share of all requests. Here each member has a client of its own. A request goes to the member
// that answered last, and also to the next one if the first fails or is slow. Every request requires a leader, so a member without one
// refuses it at once.
package etcdclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/keyfile"
)

const (
	// maxHedge caps how long a request first waits for one member before it is also sent to the next. The wait doubles whenever all members
	// have the request pending.
	maxHedge = 500 * time.Millisecond
	// retryPause is the pause after a failure once every member has been asked, for example while etcd elects a leader.
	retryPause = 50 * time.Millisecond
	// warmPeriod is the time between Warm's reads. It is well below the five minutes after which etcd expires an unused token by default.
	warmPeriod = 30 * time.Second
)

// ErrClosed is the error of a request after Close.
var ErrClosed = errors.New("the etcd client is closed")

// Client talks to one etcd cluster. It is safe for concurrent use.
type Client struct {
	cfg     Config
	tls     *keyfile.TLS
	members []*member
	last    atomic.Int32 // the member that answered last
	ctx     context.Context
	cancel  context.CancelFunc

	mu      sync.Mutex // keeps a request from starting while Close cancels ctx
	running sync.WaitGroup
}

// New returns a client. It does not connect.
func New(cfg Config) (*Client, error) {
	secure, err := cfg.check()
	if err != nil {
		return nil, err
	}
	cfg.Timeout = cmp.Or(cfg.Timeout, 5*time.Second)
	c := &Client{cfg: cfg, tls: secure}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	for _, address := range cfg.Members {
		c.members = append(c.members, &member{client: c, address: address})
	}
	return c, nil
}

// Open parses the URL and returns a client for it. It does not connect.
func Open(url string) (*Client, error) {
	cfg, err := Parse(url)
	if err != nil {
		return nil, err
	}
	return New(cfg)
}

// Config returns the client's settings.
func (c *Client) Config() Config { return c.cfg }

// Close ends the requests and the connections. It is idempotent.
func (c *Client) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.running.Wait()
	for _, m := range c.members {
		m.close()
	}
}

// Warm keeps the connection and the login of every member fresh until Close, so that a request that falls back to one needs only one
// round trip. It reads key, and ignores failures.
func (c *Client) Warm(key string) {
	for _, m := range c.members {
		c.running.Go(func() {
			defer bug.Caught()
			for c.ctx.Err() == nil {
				if etcd, err := m.connect(); err == nil {
					ctx, cancel := context.WithTimeout(c.ctx, c.cfg.Timeout)
					_, _ = etcd.Get(ctx, key, clientv3.WithSerializable(), clientv3.WithCountOnly())
					cancel()
				}
				select {
				case <-c.ctx.Done():
				case <-time.After(warmPeriod):
				}
			}
		})
	}
}

// enter adds a request to c.running. It returns false if the client is closed.
func (c *Client) enter() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.running.Add(1)
	return true
}

// answer is one member's response to a request of Do.
type answer[T any] struct {
	value  T
	err    error
	member int
}

// Do makes a request, and returns the first successful answer of any member. It retries until ctx ends, or for Config.Timeout if ctx has no
// deadline, unless etcd refuses the request permanently. The request may run several times at once, and may still take effect after Do has
// returned. The error is ErrClosed or an *Error.
func Do[T any](ctx context.Context, c *Client, request func(context.Context, *clientv3.Client) (T, error)) (none T, _ error) {
	if !c.enter() {
		return none, ErrClosed
	}
	defer c.running.Done()
	deadline, limited := ctx.Deadline()
	if !limited {
		deadline = time.Now().Add(c.cfg.Timeout)
	}
	ctx, cancel := context.WithDeadline(clientv3.WithRequireLeader(ctx), deadline)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()

	n, first := len(c.members), int(c.last.Load())
	hedge := min(time.Until(deadline)/time.Duration(2*n), maxHedge)
	answers, errs, pending := make(chan answer[T]), make([]error, n), make([]int, n)
	next := time.NewTimer(0)
	defer next.Stop()
	for asked := 0; ; {
		select {
		case <-next.C:
			i := (first + asked) % n
			// A member that has not answered yet is asked again, because etcd drops the requests in flight when its leader changes.
			if pending[i] > 0 && !slices.Contains(pending, 0) {
				hedge *= 2
			}
			asked, pending[i] = asked+1, pending[i]+1
			c.running.Go(func() {
				defer bug.Caught()
				ask(ctx, c, i, request, answers)
			})
			next.Reset(hedge)
		case a := <-answers:
			if a.err == nil {
				c.last.Store(int32(a.member))
				return a.value, nil
			}
			errs[a.member], pending[a.member] = a.err, pending[a.member]-1
			if isFinal(a.err) {
				clear(errs)
				errs[a.member] = a.err
				return none, c.failure(errs)
			}
			next.Reset(retryPause * time.Duration(min(asked/n, 1)))
		case <-ctx.Done():
			for i := range max(min(asked, n), 1) {
				errs[(first+i)%n] = cmp.Or(errs[(first+i)%n], ctx.Err())
			}
			return none, c.failure(errs)
		}
	}
}

func ask[T any](ctx context.Context, c *Client, member int, request func(context.Context, *clientv3.Client) (T, error), answers chan<- answer[T]) {
	etcd, err := c.members[member].connect()
	a := answer[T]{err: err, member: member}
	if err == nil {
		a.value, a.err = request(ctx, etcd)
	}
	select {
	case answers <- a:
	case <-ctx.Done():
	}
}

// Get reads a key or a range. The read is linearizable.
func (c *Client) Get(ctx context.Context, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return Do(ctx, c, func(ctx context.Context, etcd *clientv3.Client) (*clientv3.GetResponse, error) {
		return etcd.Get(ctx, key, options...)
	})
}

// Grant creates a lease. Retries may create more than one, in which case the others expire unused.
func (c *Client) Grant(ctx context.Context, seconds int64) (*clientv3.LeaseGrantResponse, error) {
	return Do(ctx, c, func(ctx context.Context, etcd *clientv3.Client) (*clientv3.LeaseGrantResponse, error) {
		return etcd.Grant(ctx, seconds)
	})
}

// KeepAlive renews a lease through one member, and returns its time to live in seconds. Unlike the library's KeepAliveOnce, it does not
// spin while that member has no leader. It does not log in, so another request to the member should precede it.
func KeepAlive(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID) (seconds int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := etcdserverpb.NewLeaseClient(etcd.ActiveConnection()).LeaseKeepAlive(ctx, grpc.WaitForReady(true))
	if err != nil {
		return 0, clientv3.ContextError(ctx, err)
	}
	_ = stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: int64(lease)}) // if Send fails, Recv returns the reason
	r, err := stream.Recv()
	if err == nil && r.TTL <= 0 {
		return 0, rpctypes.ErrLeaseNotFound
	}
	return r.GetTTL(), clientv3.ContextError(ctx, err)
}

// refusals maps the errors that every member would return, so that retrying is useless, to advice for the user.
var refusals = map[error]string{
	rpctypes.ErrAuthFailed:       loginAdvice,
	rpctypes.ErrUserEmpty:        loginAdvice,
	rpctypes.ErrUserNotFound:     loginAdvice,
	rpctypes.ErrPermissionDenied: "grant the user read and write access to the keys under the prefix (etcdctl role grant-permission --prefix)",
	rpctypes.ErrNoSpace:          "the etcd is full: compact and defragment it, then disarm the alarm (etcdctl alarm disarm)",
	rpctypes.ErrRequestTooLarge:  "start the etcd with a larger --max-request-bytes",
	rpctypes.ErrTooManyOps:       "start the etcd with a larger --max-txn-ops",
	rpctypes.ErrLeaseNotFound:    "the lease has expired",
	rpctypes.ErrCompacted:        "that revision is gone",
}

const loginAdvice = "check the user and password-file options; they take the same values as etcdctl"

func adviceFor(err error) string {
	var refusal rpctypes.EtcdError
	if errors.As(err, &refusal) {
		return refusals[refusal]
	}
	return ""
}

// LoginFailed reports whether etcd has refused the user or the password, so that waiting does not help.
func LoginFailed(err error) bool { return adviceFor(err) == loginAdvice }

func isFinal(err error) bool { return adviceFor(err) != "" }

// Error is the error of a request that etcd has refused, or that no member has answered.
type Error struct {
	Parts  []string // the address and the error of each member that was asked
	Advice string
	err    error
}

func (e *Error) Error() string { return strings.Join(e.Parts, "; ") + ": " + e.Advice }
func (e *Error) Unwrap() error { return e.err }

// failure combines the members' errors into one, with advice. errs is nil for the members that were not asked.
func (c *Client) failure(errs []error) *Error {
	e, ended := &Error{}, true
	for i, err := range errs {
		if err == nil {
			continue
		}
		if why := c.members[i].reason(); why != nil && errors.Is(err, context.DeadlineExceeded) {
			errs[i] = fmt.Errorf("%w (%w)", err, why)
		}
		ended = ended && errors.Is(errs[i], errServerClosed)
		e.Parts = append(e.Parts, fmt.Sprintf("%s: %v", c.members[i].address, errs[i]))
	}
	e.err = errors.Join(errs...)
	e.Advice = adviceFor(e.err)
	switch {
	case e.Advice != "":
	case ended && c.tls != nil:
		e.Advice = "check that cacert is the CA of the etcd's certificate, that it names the endpoint, and that cert and key are the client's"
	case ended:
		e.Advice = "check that etcd is running; if it requires TLS, use etcds:// and cacert"
	default:
		e.Advice = "check that etcd is running, has a leader, and can be reached from this host (etcdctl endpoint status)"
	}
	return e
}
