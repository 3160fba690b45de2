package rma

import (
	"slices"

	"github.com/serry-project/serry/device"
)

// Stats is a snapshot of a Remote.
type Stats struct {
	Retries        uint64 // slices that were repeated because their connection broke
	ChecksumErrors uint64
	Paths          []PathStats
}

// PathStats describes one path.
type PathStats struct {
	Name          string
	Transport     string // "cma", "shm", "cuda", "rdma", "tcp" or "tls"; empty if it was never used
	Connections   int
	Read, Written uint64 // payload bytes
	Err           error  // why it has no connection, if it has failed
}

// Stats returns the counters and the state of each path.
func (r *Remote) Stats() Stats {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.stats
	all := r.pool.all
	if r.pool.peer != nil {
		all = append(slices.Clip(all), r.pool.peer)
	}
	for _, x := range all {
		p := PathStats{Name: x.Name, Transport: x.transport, Connections: x.lanes, Read: x.bytes[device.Read], Written: x.bytes[device.Write]}
		if x.lanes == 0 {
			p.Err = x.err
		}
		s.Paths = append(s.Paths, p)
	}
	return s
}

// Caps implements device.Remote. Before the first connection it names the transport that is expected.
func (r *Remote) Caps() device.Caps {
	r.mu.Lock()
	defer r.mu.Unlock()
	caps := device.Caps{Name: "tcp", SharesMemory: r.route.SameHost != nil, OneSidedPut: true, OneSidedGet: true}
	c := r.pool.choose(anyRail)
	switch {
	case c.kind == sameHost:
		caps.Name = "cma"
	case c.kind == rail || !r.pool.asked:
		caps.Name = "rdma"
	}
	for _, l := range r.pool.lanes {
		if l.path.kind == c.kind {
			caps.Name = l.transport
		}
	}
	return caps
}
