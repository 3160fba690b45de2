// Package rendezvous provides the key-value stores through which ranks find each other. A store is in memory, in a directory, or on a TCP
// server. The server's one port accepts both serry's clients and those of torch.distributed's TCPStore.
//
// A store is used while a world starts, and by ranks that join later. No collective depends on it, so a running world survives the loss of
// the server. Its members register again with the next one (see [Env.Keep]).
package rendezvous

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/serry-project/serry/internal/base/redact"
)

// The size limits of every store, in bytes. Torch's default server allows these sizes too, so a program that works with one store works
// with all. A [Prefix] counts towards the length of the key.
const (
	MaxKey   = 4 << 10
	MaxValue = 8 << 20
)

// Store is a map from keys to values that all ranks of a group share.
//
// Order. Each call takes effect at one instant between its start and its return, and all processes see these instants in one order. A key,
// once set, stays set (only torch's clients and [Server.DeleteFunc] can delete one).
//
// Blocking. Get and Wait wait for missing keys; no other call waits for another rank. Every call returns when its context ends, whatever
// the server or the network does, and its error then unwraps to context.DeadlineExceeded or context.Canceled. If ctx has no deadline, a
// wait is unlimited.
//
// Concurrency. All methods may be called concurrently. A waiting call does not delay other calls.
//
// Ownership. Keys and values are copied, so the caller may modify arguments and results after a call.
//
// A key has 1 to [MaxKey] bytes, and a value 0 to [MaxValue]. Both may contain any bytes. A key with an empty value exists.
//
// Errors are of type [*Error], which names the store, the operation and the key, and says what to do. A network client reconnects at most
// once per call. It is bound to one run of its server, because a restarted server has lost all keys. A tcp:// client then returns
// [ErrRestarted]; torch's protocol cannot detect a restart.
type Store interface {
	// Get waits until key is set, and returns its value.
	Get(ctx context.Context, key string) ([]byte, error)

	// Set stores value under key, replacing any earlier value.
	Set(ctx context.Context, key string, value []byte) error

	// Wait returns when each key has been set. Without keys it returns at once.
	Wait(ctx context.Context, keys ...string) error

	// Add adds delta to the number stored under key (0 if there is none) and returns the sum, which wraps around like an int64. The number
	// is stored as decimal text, so Get can read it and Set can initialize it. If the value is not a number, Add leaves it unchanged and
	// returns [ErrNotNumber].
	Add(ctx context.Context, key string, delta int64) (int64, error)

	// CompareAndSet stores desired under key if the current value equals expected, or if expected is empty and the key is missing. It
	// returns the value after the call, or nil if there is none. So when several callers race with an empty expected, as the founders of a
	// world do, all of them get the winner's value.
	CompareAndSet(ctx context.Context, key string, expected, desired []byte) ([]byte, error)

	// Close releases this handle. Calls in progress and later calls return [ErrClosed]. The values remain, unless this process hosts the
	// store. Close may be called more than once.
	Close() error
}

// Open returns the store that rawURL names:
//
//	mem://name         in this process; the same name is the same store until its last handle is closed
//	file:///directory  in a directory, which may be shared (see [OpenFile])
//	tcp://host:port    a [Server], with serry's protocol
//	torch://host:port  a TCPStore of torch.distributed, or a [Server]
//
// If the server is not up yet, Open retries until ctx ends, or for [OpenTimeout] if ctx has no deadline. If another program listens at the
// address, Open returns [ErrNotRendezvous] within seconds, or within half a minute for torch:// if that program never answers.
func Open(ctx context.Context, rawURL string) (Store, error) {
	scheme, rest, err := parseURL(rawURL)
	if err != nil {
		return nil, &Error{Store: rawURL, Op: "open", Err: err, Hint: hintURL}
	}
	switch scheme {
	case "mem":
		return openMem(rest), nil
	case "file":
		return OpenFile(ctx, rest)
	case "tcp":
		return DialTCP(ctx, rest)
	}
	return DialTorch(ctx, rest)
}

// parseURL returns the URL's scheme, and the name, path or address that follows it.
func parseURL(rawURL string) (scheme, rest string, err error) {
	scheme, rest, ok := strings.Cut(rawURL, "://")
	if !ok {
		return "", "", fmt.Errorf("%w: no scheme", ErrBadURL)
	}
	if redact.URL(rawURL) != rawURL && scheme != "file" && scheme != "mem" {
		return "", "", fmt.Errorf("%w: a rendezvous takes no user or password", ErrBadURL)
	}
	switch scheme {
	case "mem":
	case "file":
		var u *url.URL
		u, err = url.Parse(rawURL)
		if err == nil && (u.Host != "" || u.Path == "") {
			err = errors.New("a path begins with a third slash")
		}
		if err == nil {
			rest = u.Path
		}
	case "tcp", "torch":
		rest = strings.TrimSuffix(rest, "/")
		err = checkAddr(rest, 1)
	default:
		err = fmt.Errorf("unknown scheme %q", scheme)
	}
	if err != nil {
		return "", "", fmt.Errorf("%w: %w", ErrBadURL, err)
	}
	return scheme, rest, nil
}
