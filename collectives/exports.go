package collectives

import "github.com/serry-project/serry/device"

// exports is the memory that ranks of other hosts may read, from the first description of it until revoke. The zero value is empty.
type exports struct {
	registry device.Registry
	regions  []export
}

type export struct {
	key   device.Key
	bytes []byte
}

// describe appends the extent of b to list. If b is not exported yet, it registers whole, which contains b.
func (x *exports) describe(c *common, list, b, whole []byte) ([]byte, error) {
	for i := len(x.regions) - 1; i >= 0; i-- {
		if at := offsetIn(x.regions[i].bytes, b); at >= 0 {
			return extent{x.regions[i].key, uint64(at), uint64(len(b))}.append(list), nil
		}
	}
	x.registry = c.cfg.Regions
	key, err := x.registry.Register(device.Span{Bytes: whole}, device.RemoteRead)
	if err != nil {
		c.reader.warn("cannot register memory for other hosts to read; retrying", err)
		c.reader.stall.note(c.mem.Now(), -1, err)
		c.waker.again(retryAfter)
		return list, err
	}
	c.reader.stall.reset()
	x.regions = append(x.regions, export{key, whole})
	return extent{key, uint64(offsetIn(whole, b)), uint64(len(b))}.append(list), nil
}

// revoke ends all access. It waits for no peer: a read that is still under way fails.
func (x *exports) revoke() {
	for _, r := range x.regions {
		x.registry.Revoke(r.key)
	}
	clear(x.regions)
	x.regions = x.regions[:0]
}
