// Package info has the types in which clients and masters of the store describe a pool and its objects.
package info

import (
	"fmt"
	"time"
)

// Pin says how an object is protected from eviction.
type Pin uint8

// The kinds of pin.
const (
	KeepPin Pin = iota // only in a put: inherit the pin of the replaced object, if any
	NoPin
	SoftPin // evicted only after all unpinned objects of its segment; expires if the object is not used for a while
	HardPin // never evicted
)

// String returns "none", "soft" or "hard".
func (p Pin) String() string {
	switch p {
	case SoftPin:
		return "soft"
	case HardPin:
		return "hard"
	}
	return "none"
}

// MarshalText implements encoding.TextMarshaler.
func (p Pin) MarshalText() ([]byte, error) { return []byte(p.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (p *Pin) UnmarshalText(text []byte) error {
	for *p = NoPin; *p <= HardPin; *p++ {
		if p.String() == string(text) {
			return nil
		}
	}
	*p = KeepPin
	return fmt.Errorf("unknown pin %q: want none, soft or hard", text)
}

// Object describes a stored value.
type Object struct {
	Tenant   string `json:"tenant"`
	Key      string `json:"key"` // may contain any bytes
	Size     int64  `json:"size"`
	Version  uint64 `json:"version"` // increases with every put in the pool
	Pin      Pin    `json:"pin"`
	Replicas int    `json:"replicas"` // the requested number of replicas
	Copies   []Copy `json:"copies,omitempty"`
}

// Copy is one replica of one stripe of an object.
type Copy struct {
	Segment  string `json:"segment"` // the segment's name
	Address  string `json:"address"` // the address of the owner's transfer engine
	Disk     bool   `json:"disk"`
	Start    int64  `json:"start"` // the stripe's offset within the object
	Size     int64  `json:"size"`
	Offset   uint64 `json:"offset"` // the offset within the segment, if that is memory
	Checksum uint32 `json:"checksum"`
}

// Segment describes memory or a disk that a client contributes. Memory of more than 4 GiB is several segments with one name.
type Segment struct {
	ID      string `json:"id"`
	Name    string `json:"name"`
	Address string `json:"address"`
	Host    string `json:"host"`
	Disk    bool   `json:"disk"`
	// State is "ok", "mounting", "draining", "slow" (its owner does not answer), "failing" (a disk whose writes fail) or "away" (its owner
	// has left and may return, or cannot use the disk). A disk that its owner could not open may have no ID. The master does not know the
	// contents of a segment that is away, so Used, Copies and Fragmented are 0 for it.
	State  string `json:"state"`
	Size   int64  `json:"size"`
	Used   int64  `json:"used"`
	Copies int64  `json:"copies"`
	// Fragmented is memory that large objects cannot use: padding, and free ranges below 64 KiB.
	Fragmented int64 `json:"fragmented"`
	// DrainEvictions counts the objects that the pool has lost to make room for drains of this segment.
	DrainEvictions int64 `json:"drain_evictions"`

	Path string `json:"path,omitempty"` // a disk's path on its owner's host; owners of release 0.2.0 do not report it
	// Error says why a disk is failing, or why its owner has left it out. It is empty while the disk works.
	Error    string `json:"error,omitempty"`
	IOErrors uint64 `json:"io_errors,omitempty"` // failed reads and writes of a disk since its owner started
}

// Recovery is the progress of a master that is "recovering".
type Recovery struct {
	Segments int   `json:"segments"` // the number of segments that the master expects
	Mounted  int   `json:"mounted"`  // how many of those have finished mounting
	Copies   int64 `json:"copies"`   // the number of copies that owners have reported so far
}

// MountDrops counts the copies that segments held when they returned, and that the master has dropped.
type MountDrops struct {
	Removed uint64 `json:"removed"` // the key was removed or replaced meanwhile
	Unknown uint64 `json:"unknown"` // the master cannot tell whether the key was removed or replaced
	Surplus uint64 `json:"surplus"` // the object has all its replicas elsewhere
	Invalid uint64 `json:"invalid"` // the copy overlaps another, or is outside its segment
}

// Tenant describes a namespace of keys.
type Tenant struct {
	Name    string `json:"name"`
	Quota   int64  `json:"quota"` // the limit in bytes of memory, replicas included; 0 if unlimited
	Used    int64  `json:"used"`
	Objects int64  `json:"objects"`
}

// Counters count from the moment at which a master became the leader. A batch request counts once for each key.
type Counters struct {
	Puts         uint64 `json:"puts"`
	PutBytes     uint64 `json:"put_bytes"`
	PutsRefused  uint64 `json:"puts_refused"` // refused for lack of space or quota
	PutsWaited   uint64 `json:"puts_waited"`  // calls that waited for space
	PutsFenced   uint64 `json:"puts_fenced"`  // abandoned while a write could still arrive, so the writer was fenced
	MemoryHits   uint64 `json:"memory_hits"`
	DiskHits     uint64 `json:"disk_hits"`
	Misses       uint64 `json:"misses"`
	ExistsHits   uint64 `json:"exists_hits"`
	ExistsMisses uint64 `json:"exists_misses"`
	Removes      uint64 `json:"removes"`

	Evictions     uint64 `json:"evictions"` // objects evicted from memory
	EvictedBytes  uint64 `json:"evicted_bytes"`
	DiskEvictions uint64 `json:"disk_evictions"`
	Offloads      uint64 `json:"offloads"`   // stripes copied to a disk
	Promotions    uint64 `json:"promotions"` // stripes copied from a disk
	Restores      uint64 `json:"restores"`   // stripes copied between memory segments
	CorruptCopies uint64 `json:"corrupt_copies"`

	ReplicaEvictions uint64 `json:"replica_evictions"` // objects that lost a replica to a full segment, and kept another

	SegmentsGivenUp uint64 `json:"segments_given_up"` // segments that were away for too long, or had missed too many removals

	DrainEvictions  uint64 `json:"drain_evictions"`  // objects that the pool has lost to make room for drains
	VersionRefusals uint64 `json:"version_refusals"` // connections of peers that speak another version of the protocol

	MountDrops MountDrops `json:"mount_drops"`

	// UsableHits counts those ExistsHits that came before the first miss of their lookup. An engine can use
	// no others.
	UsableHits uint64 `json:"usable_hits"`

	PutsContended uint64 `json:"puts_contended"` // calls that waited for another client's put of their keys
	ExtrasMade    uint64 `json:"extras_made"`    // extra replicas made for hot objects (see Pool.ExtraReplicas)
	ExtrasDropped uint64 `json:"extras_dropped"` // extra replicas that gave way to puts, copies or hotter objects
}

// Peer describes a client that the master refuses.
type Peer struct {
	Name    string `json:"name"`
	Host    string `json:"host"`
	Version int    `json:"version"` // its version of the store's protocol
}

// Pool describes a master and what it manages.
type Pool struct {
	ID      string `json:"id"`
	Address string `json:"address"`
	// Role is "leader", "recovering" (a leader that is still waiting for the owners' reports), "stale" (a leader that refuses all requests
	// because it started from an outdated copy of its state) or "standby". For a standby, only Address is also set.
	Role   string        `json:"role"`
	Uptime time.Duration `json:"uptime_ns"` // the time since it became the leader

	Clients         int64 `json:"clients"`
	Objects         int64 `json:"objects"`
	SoftPinned      int64 `json:"soft_pinned"`
	HardPinned      int64 `json:"hard_pinned"`
	UnderReplicated int64 `json:"under_replicated"` // objects with fewer replicas than were asked for, in memory or on block devices
	Tombstones      int64 `json:"tombstones"`       // removals that are recorded for segments that are away
	IndexBytes      int64 `json:"index_bytes"`      // the memory that the master's index uses

	Segments []Segment `json:"segments"`
	Tenants  []Tenant  `json:"tenants"`
	Counters Counters  `json:"counters"`

	// StateError says why the master cannot write its state, and is empty while it can. The master still serves reads meanwhile.
	StateError string `json:"state_error,omitempty"`
	// Refused lists up to 64 peers that have tried to connect with another version of the protocol in the last 5 minutes.
	Refused []Peer `json:"refused,omitempty"`
	// Recovery is nil unless the role is "recovering".
	Recovery *Recovery `json:"recovery,omitempty"`

	// ExtraReplicas counts the copies in memory beyond those that were asked for, which objects with many readers
	// get. ExtraBytes is their memory, including that of the ones that are being made or freed.
	ExtraReplicas int64 `json:"extra_replicas"`
	ExtraBytes    int64 `json:"extra_bytes"`
}
