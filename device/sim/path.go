package sim

// Remote gives a node one-sided access to the regions of another, over a connection of its own. Partitions, cuts and crashes of the two
// nodes affect it as they do a link.
func (n *Network) Remote(node, owner int, regions *Registry, p Params) *Remote {
	near, far := n.Pair(node, owner, p)
	r := NewRemote(regions, linkPath{near, far})
	n.mu.Lock()
	defer n.mu.Unlock()
	near.lost = r.Lose
	return r
}

// linkPath is a Path over the two ends of a link.
type linkPath struct{ near, far *Link }

func (p linkPath) Carry(toOwner bool, bytes int, arrive func()) {
	l, n := p.far, p.far.net
	if toOwner {
		l = p.near
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	d := l.out
	if l.ended || d.dead {
		return
	}
	n.tick()
	x := parcel{carried: bytes, arrived: arrive}
	d.setTimes(&x, n.now)
	d.queue.push(x)
	n.schedule(d)
}

// callArrived runs the callbacks of one-sided traffic that advance has found due. The caller does not hold the mutex.
func (n *Network) callArrived() {
	for {
		n.mu.Lock()
		if n.arrived.len() == 0 {
			n.mu.Unlock()
			return
		}
		f := n.arrived.pop()
		n.mu.Unlock()
		f()
	}
}
