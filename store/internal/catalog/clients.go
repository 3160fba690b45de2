package catalog

import (
	"slices"
	"time"

	"github.com/serry-project/serry/store/internal/protocol"
)

// Clients holds the sessions of all clients, with their leases and open puts.
type Clients struct {
	c        *Catalog
	sessions map[uint64]*Client
	open     int64
	spare    []*hold
}

// Client is the master's record of one client's session.
type Client struct {
	id     uint64
	tenant *tenant
	name   string
	heard  time.Duration
	holds  map[uint64]*hold
	puts   int  // the number of open puts in all holds
	closed bool // the connection has ended, and only its leases remain until they expire

	locality      locality
	lookup        lookup
	naming        lookup // apart from lookup, because another thread of the engine makes these calls
	prompt        prompt // for its blocks whose prefix is unknown
	splitPut      prompt // of its last Begin, which the next one continues before splitPutUntil
	splitPutUntil time.Duration
}

// hold is what one Lookup has leased, or one Begin has reserved.
type hold struct {
	objects []ref // for a put, indexed by position in the request, and 0 once that put has ended
	puts    int   // the number of puts that are still open
	replace bool
	lookup  uint64 // for leases, the number of their Lookup
}

func (x *Clients) init(c *Catalog) { x.c, x.sessions = c, map[uint64]*Client{} }

// Open starts a session.
func (x *Clients) Open(tenant, name string) (*Client, error) {
	t, err := x.c.tenant([]byte(tenant))
	if err != nil {
		return nil, err
	}
	cl := &Client{id: x.c.ledger.NextVersion(), tenant: t, name: name, heard: x.c.now, holds: map[uint64]*hold{}}
	x.sessions[cl.id] = cl
	x.open++
	t.sessions++
	return cl, nil
}

// ID returns the number that identifies the session in requests.
func (cl *Client) ID() uint64 { return cl.id }

// Tenant returns the name and the ledger.TenantHash of the client's tenant. It needs no lock.
func (cl *Client) Tenant() (name []byte, hash uint64) { return cl.tenant.name, cl.tenant.hash }

// Resume returns the session of a request and ends the holds that it has released. It returns nil if the session has ended.
func (x *Clients) Resume(h *protocol.Header) *Client {
	cl := x.sessions[h.Session]
	if cl == nil || cl.closed {
		return nil
	}
	cl.heard = x.c.now
	for _, id := range h.Released {
		x.end(cl, id)
	}
	h.Released = h.Released[:0]
	return cl
}

// Heartbeat ends the client's holds up to newest that are not listed in open, which must be sorted.
func (x *Clients) Heartbeat(cl *Client, newest uint64, open []uint64) {
	for id := range cl.holds {
		if _, found := slices.BinarySearch(open, id); id <= newest && !found {
			x.end(cl, id)
		}
	}
}

// Close ends a session whose connection has ended. Its leases last until they expire, because the client may still rely on them.
func (x *Clients) Close(cl *Client) {
	if cl.closed {
		return
	}
	cl.closed = true
	x.open--
	for id, h := range cl.holds {
		if h.puts > 0 {
			x.end(cl, id)
		}
	}
}

func (x *Clients) expire() {
	for _, cl := range x.sessions {
		if x.c.now-cl.heard > x.c.policy.ClientTTL || cl.closed && len(cl.holds) == 0 {
			x.Close(cl)
			for id := range cl.holds {
				x.end(cl, id)
			}
			delete(x.sessions, cl.id)
			cl.tenant.sessions--
		}
	}
}

func (x *Clients) newHold() *hold {
	n := len(x.spare)
	if n == 0 {
		return &hold{}
	}
	h := x.spare[n-1]
	x.spare = x.spare[:n-1]
	return h
}

// keep registers h under id, and ends any earlier hold with that id. An empty hold is recycled instead.
func (x *Clients) keep(cl *Client, id uint64, h *hold, empty bool) {
	x.end(cl, id)
	if empty {
		x.recycle(h)
	} else {
		cl.holds[id] = h
		cl.puts += h.puts
	}
}

func (x *Clients) recycle(h *hold) {
	*h = (hold{objects: h.objects[:0]})
	if len(x.spare) < 256 {
		x.spare = append(x.spare, h)
	}
}

// end releases the leases of a hold, or abandons its puts.
func (x *Clients) end(cl *Client, id uint64) {
	h := cl.holds[id]
	if h == nil {
		return
	}
	for _, object := range h.objects {
		if object != 0 && h.puts > 0 {
			x.c.abandon(object)
		} else if object != 0 {
			x.c.releaseReader(object, h.lookup)
		}
	}
	cl.puts -= h.puts
	delete(cl.holds, id)
	x.recycle(h)
}
