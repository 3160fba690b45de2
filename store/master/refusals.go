package master

import (
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	// refusalTime is how long a refused peer stays listed after its last attempt. A peer that is still running retries much sooner.
	refusalTime = 5 * time.Minute
	maxRefused  = 64
)

// refusals remembers the peers whose protocol version this master does not speak. Such a peer may not report why it cannot connect, so the
// master does. It is safe for concurrent use.
type refusals struct {
	mu     sync.Mutex
	peers  []refusedPeer
	count  uint64
	logged time.Time // the time of the last warning about a peer that did not fit into the list
}

// refusedPeer is a refused peer and the time of its last attempt.
type refusedPeer struct {
	info.Peer
	last time.Time
}

// admits reports whether the peer of a stream speaks the master's protocol version. It logs each refused peer once.
func (x *refusals) admits(s *peernet.Stream, log *slog.Logger) bool {
	switch {
	case protocol.CheckVersion(s) == nil:
		return true
	case len(s.Info) == 0: // a starting client that only asks for the master's addresses
		return false
	}
	peer := info.Peer{Name: s.Peer.Name, Host: s.Peer.Hostname, Version: int(s.Info[0])}
	if x.add(peer) {
		log.Warn("refusing a client that speaks another version of the store's protocol; upgrade the older of the two",
			"client", peer.Name, "host", peer.Host, "its_version", peer.Version, "own_version", protocol.Version)
	}
	return false
}

// add records a refusal, and reports whether it should be logged.
func (x *refusals) add(peer info.Peer) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.expire()
	x.count++
	switch i := slices.IndexFunc(x.peers, func(p refusedPeer) bool { return p.Peer == peer }); {
	case i >= 0:
		x.peers[i].last = time.Now()
		return false
	case len(x.peers) < maxRefused:
		x.peers = append(x.peers, refusedPeer{peer, time.Now()})
	case time.Since(x.logged) < reportPeriod:
		return false
	default:
		x.logged = time.Now()
	}
	return true
}

func (x *refusals) expire() {
	x.peers = slices.DeleteFunc(x.peers, func(p refusedPeer) bool { return time.Since(p.last) > refusalTime })
}

func (x *refusals) describe(pool *info.Pool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.expire()
	pool.Counters.VersionRefusals = x.count
	for _, p := range x.peers {
		pool.Refused = append(pool.Refused, p.Peer)
	}
}
