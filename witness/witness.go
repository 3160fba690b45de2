// Package witness holds the tie-breaking vote between two equal halves of a world. Each world has one register, which is stored outside the
// world and changes only by compare-and-set. Package fault defines its contents and how a half uses them; here they are only bytes.
//
//	a rank (pg) ---- Swap ----> Witness ----> etcd (package witness/etcd), or a Memory in tests
//
// If a witness is unreachable, has lost its register or is asked too late, the worst outcome is that a half stops. But a witness that
// forgets an acknowledged swap, such as an etcd restored from a backup, lets both halves continue. Remove the registers from a restored
// etcd before using it.
package witness

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"

	"github.com/serry-project/serry/internal/base/redact"
)

// MaxVote is the largest size in bytes that every witness can store. The members and cuts of the largest world need far less.
const MaxVote = 1 << 20

// ErrExists is returned by Create if the world already has a register.
var ErrExists = errors.New("witness: the world has a register already")

// Witness is the register of one world. Its methods are safe for concurrent use, and return soon after ctx ends. Their errors name the
// server that was asked, and say what to do.
type Witness interface {
	// Create creates the register with its first contents, or returns ErrExists. Only the world's founder calls it, before any other
	// process can know the world. If a member created the register again, earlier votes would be forgotten.
	Create(ctx context.Context, vote []byte) error
	// Swap stores new if the register holds exactly old. It returns the register's contents afterwards, which equal new if this call or an
	// earlier one stored it. An empty result means that there is no register; Swap never creates one. After an error, the swap may have
	// taken effect, or may still do so later.
	Swap(ctx context.Context, old, new []byte) (held []byte, err error)
	// Remove deletes the register, so that no later vote can succeed. It is not an error if there is no register.
	Remove(ctx context.Context) error
	// Close releases this handle, and leaves the register unchanged.
	Close() error
}

// Opener returns the Witness of a world, whose name consists of letters, digits and "-". It may return before the witness is reachable.
type Opener func(url, world string, log *slog.Logger) (Witness, error)

var (
	mu      sync.Mutex
	openers = map[string]Opener{}
)

// Register sets the Opener for a URL scheme. A package that implements a witness calls it in its init function.
func Register(scheme string, open Opener) {
	mu.Lock()
	defer mu.Unlock()
	if openers[scheme] != nil {
		panic("witness: two packages for " + scheme + "://")
	}
	openers[scheme] = open
}

// Shared returns the part of a URL that may be shared with other processes. It drops the user name and password, which each process has for
// itself.
func Shared(url string) string {
	if redact.Unescaped(url) {
		return redact.URL(url)
	}
	scheme, rest, _ := strings.Cut(url, "://")
	end := strings.IndexAny(rest, "/?")
	if end < 0 {
		end = len(rest)
	}
	if at := strings.LastIndexByte(rest[:end], '@'); at >= 0 {
		return scheme + "://" + rest[at+1:]
	}
	return url
}

// Open returns the Witness that a URL names. The program must import the scheme's package, such as witness/etcd for etcd://host:port.
func Open(url, world string, log *slog.Logger) (Witness, error) {
	scheme, _, ok := strings.Cut(url, "://")
	mu.Lock()
	open := openers[scheme]
	var known []string
	for s := range openers {
		known = append(known, s+"://")
	}
	mu.Unlock()
	if !ok || open == nil {
		slices.Sort(known)
		if len(known) == 0 {
			return nil, fmt.Errorf("witness: %q: this program was built without a witness client: import github.com/serry-project/serry/witness/etcd", redact.URL(url))
		}
		return nil, fmt.Errorf("witness: %q is not a witness URL: this program knows %s", redact.URL(url), strings.Join(known, ", "))
	}
	if world == "" || strings.Trim(world, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-") != "" {
		return nil, fmt.Errorf("witness: %q is not a valid world name: use letters, digits and -", world)
	}
	return open(url, world, log)
}
