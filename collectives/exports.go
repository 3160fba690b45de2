package collectives

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/transport/regcache"
)

// exports is the set of memory regions that remote members may read. A region is added when lend or describe first names it, and stays until
// revoke. The zero value is empty.
type exports struct {
	registry device.Registry
	regions  []export
	shares   map[share]device.Key // the transient regions

	cache *regcache.Cache
	held  []*regcache.Region // cached registrations of the arena; their keys stay valid after a successful operation
}

type export struct {
	key   device.Key
	bytes []byte
}

// share is the address and the length of a transient region.
type share struct{ addr, length uint64 }

// A reader takes one RDMA port for a share, which is then pinned only there. Large messages have several, so that they take several ports.
const (
	minShareBytes = 2 << 20
	maxShares     = 16 // of a message; the extents of maxPieces messages must fit in a frame
)

// lend appends the extents of b to list, for memory that is revoked when the operation ends. Only b is registered, so the bytes that
// adapters pin are at most those that peers read. b is cut into at most the given number of shares.
func (x *exports) lend(c *common, o *Op, list, b []byte, shares int) ([]byte, error) {
	if r := x.hold(c, o, b); r != nil {
		return extent{r.Key, uint64(offsetIn(r.Bytes, b)), uint64(len(b))}.append(list), nil
	}
	if x.shares == nil {
		x.shares = map[share]device.Key{}
	}
	for left := max(min(len(b)/minShareBytes, shares), 1); left > 0; left-- {
		n := len(b) / left
		id := share{cma.Addr(b), uint64(n)}
		key, ok := x.shares[id]
		if !ok {
			var err error
			key, err = x.register(c, device.Span{Bytes: b[:n], Transient: true})
			if err != nil {
				return list, err
			}
			x.shares[id] = key
		}
		list, b = extent{key, 0, uint64(n)}.append(list), b[n:]
	}
	return list, nil
}

// describe appends the extent of b to list, for memory that stays registered for many operations. If b is not registered yet, it registers
// the slice whole, which must contain b.
func (x *exports) describe(c *common, list, b, whole []byte) ([]byte, error) {
	for i := len(x.regions) - 1; i >= 0; i-- {
		if at := offsetIn(x.regions[i].bytes, b); at >= 0 {
			return extent{x.regions[i].key, uint64(at), uint64(len(b))}.append(list), nil
		}
	}
	key, err := x.register(c, device.Span{Bytes: whole})
	if err != nil {
		return list, err
	}
	x.regions = append(x.regions, export{key, whole})
	return extent{key, uint64(offsetIn(whole, b)), uint64(len(b))}.append(list), nil
}

// register has the caller woken for another attempt if it fails.
func (x *exports) register(c *common, s device.Span) (device.Key, error) {
	x.registry = c.cfg.Regions
	key, err := x.registry.Register(s, device.RemoteRead)
	if err != nil {
		c.reader.warn("cannot register memory for other hosts to read; retrying", err)
		c.reader.stall.note(c.mem.Now(), -1, err)
		c.waker.retryWithin(retryAfter)
		return key, err
	}
	c.reader.stall.reset()
	return key, nil
}

// hold returns the cached registration that contains b, or nil if b cannot have one.
func (x *exports) hold(c *common, o *Op, b []byte) *regcache.Region {
	for _, r := range x.held {
		if offsetIn(r.Bytes, b) >= 0 {
			return r
		}
	}
	x.cache = c.cfg.Arena.Registered
	r := x.cache.Hold(b, regcache.Readers{Remote: true, Group: c.cfg.Group, Epoch: o.Ver.Epoch})
	if r != nil {
		x.held = append(x.held, r)
	}
	return r
}

// releaseHeld gives the cached registrations back to the cache. If fence is set, their keys are revoked. Otherwise the keys stay valid, so
// the caller must know that no peer is still reading.
func (x *exports) releaseHeld(fence bool) {
	for _, r := range x.held {
		x.cache.Release(r, fence)
	}
	clear(x.held)
	x.held = x.held[:0]
}

// revoke ends all access. It waits for no peer: a read that is still under way fails.
func (x *exports) revoke() {
	x.releaseHeld(true)
	for _, r := range x.regions {
		x.registry.Revoke(r.key)
	}
	for _, key := range x.shares {
		x.registry.Revoke(key)
	}
	clear(x.shares)
	clear(x.regions)
	x.regions = x.regions[:0]
}
