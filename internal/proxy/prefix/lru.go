package prefix

// LRU is a set of keys that evicts the least recently used one when it is full.
type LRU struct {
	capacity int
	at       map[Key]int32
	nodes    []node // a circular list; nodes[0] is its head, followed by the most recently used key
}

// node is an element of the LRU's list. prev and next are indices into LRU.nodes.
type node struct {
	key        Key
	prev, next int32
}

// NewLRU returns an empty set for at most capacity keys. Its memory grows with use.
func NewLRU(capacity int) *LRU {
	return &LRU{capacity: capacity, at: map[Key]int32{}, nodes: make([]node, 1)}
}

// Len returns the number of keys.
func (c *LRU) Len() int { return len(c.at) }

func (c *LRU) has(k Key) bool {
	_, ok := c.at[k]
	return ok
}

// Match returns how many leading keys of a prompt are in the set. It does not count as a use.
func (c *LRU) Match(keys []Key) int {
	return longest(len(keys), func(i int) bool { return c.has(keys[i]) })
}

// Use adds the keys of a prompt, or refreshes them. Its last key will be evicted first.
func (c *LRU) Use(keys []Key) {
	after := int32(0)
	for _, k := range keys[:min(len(keys), c.capacity)] {
		i, ok := c.at[k]
		switch {
		case ok && i == after:
			continue
		case ok:
			c.unlink(i)
		case len(c.at) < c.capacity:
			i = int32(len(c.nodes))
			c.nodes = append(c.nodes, node{})
			c.at[k] = i
		default:
			i = c.nodes[0].prev
			c.unlink(i)
			delete(c.at, c.nodes[i].key)
			c.at[k] = i
		}
		next := c.nodes[after].next
		c.nodes[i] = node{k, after, next}
		c.nodes[after].next, c.nodes[next].prev = i, i
		after = i
	}
}

func (c *LRU) unlink(i int32) {
	n := c.nodes[i]
	c.nodes[n.prev].next, c.nodes[n.next].prev = n.next, n.prev
}

// Remove removes a key, if the set has it.
func (c *LRU) Remove(k Key) {
	i, ok := c.at[k]
	if !ok {
		return
	}
	c.unlink(i)
	delete(c.at, k)
	last := int32(len(c.nodes) - 1)
	if n := c.nodes[last]; i != last { // the last node fills the gap
		c.nodes[i], c.at[n.key] = n, i
		c.nodes[n.prev].next, c.nodes[n.next].prev = i, i
	}
	c.nodes = c.nodes[:last]
}
