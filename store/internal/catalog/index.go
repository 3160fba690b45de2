package catalog

import (
	"bytes"
	"math/bits"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/slab"
	"github.com/serry-project/serry/store/internal/space"
)

// ref is the number of an object, a replica or a key in its slab. 0 means none.
type ref = slab.Ref

// object is one version of a key. It has no pointers, because it lives outside the heap.
type object struct {
	chain    ref // the next object in its hash bucket
	key      ref
	hash     uint64
	version  uint64
	size     uint64
	group    uint64
	round    uint64        // the ticket that must be final before clients may see the object (see Rounds)
	used     time.Duration // its last use, or while it is being written, the start of its put
	leased   time.Duration // the time at which its lease ends
	stripe   uint32
	pinTime  uint32 // how long its soft pin lasts, in seconds
	replicas ref    // the head of its list of replicas, which is sorted by stripe
	peers    links  // links the objects of its group in a ring
	readers  uint32 // the number of leases and fetches; no memory that they may read is reused
	keyBytes uint16
	tenant   uint16
	wanted   uint8 // the number of replicas that it should have in memory
	pin      info.Pin
	flags    flags
	state    objectState
	hits     uint8 // the number of gets since it left memory; in memory, of those that found it crowded

	onDevices uint8 // the number of replicas that it should have on block devices
	usage     usage
	prompt    prompt
}

// objectState is the stage of an object's life.
type objectState uint8

const (
	writing  objectState = 1 + iota // a put has reserved its space
	complete                        // every stripe has a replica; a key has at most one such version
	partial                         // some stripes are missing, and may be on segments that are away
	dead                            // removed or replaced; kept until the owners have dropped its replicas
)

// flags are the boolean properties of an object.
type flags uint16

const (
	indexed      flags = 1 << iota // it is in the hash table
	inMemory                       // every stripe is in memory
	onDisk                         // every stripe is on a disk
	degraded                       // it should have more replicas in memory
	offDevices                     // it should have more replicas on block devices
	promised                       // Exist has found it, and no client has read it since
	mayHaveOlder                   // an earlier master may not have removed its older versions
	promoted                       // it waits to be copied from a disk
	toRestore                      // it is in copier.restores
	toOffload                      // it is in copier.offloads
	toDevices                      // it is in copier.devices
	adopted                        // it has not been used since an owner reported it; the field leased holds that time
	continued                      // the missing keys of a lookup have followed it
	forked                         // so have those of a second lookup
	toSpread                       // it is in spreader.queue
	lingers                        // it has had dropped replicas since it was last without earlier readers (see lateLeases)
)

func (o *object) shape() protocol.Shape {
	return protocol.Shape{Size: o.size, Stripe: uint64(o.stripe)}
}

// stored reports whether the object has been committed, and has not been removed.
func (o *object) stored() bool { return o.state == complete || o.state == partial }

func (o *object) set(f flags, on bool) {
	o.flags &^= f
	if on {
		o.flags |= f
	}
}

// replica is one stripe of an object in one segment.
type replica struct {
	object   ref
	next     ref
	links    [3]links // indexed by bySegment, byTenant and byAddress
	segment  uint32
	index    uint32
	checksum uint32
	unit     uint32 // its offset, in units of space.Align bytes
	state    replicaState
	extra    bool // see extras.go
}

func (r *replica) offset() uint64 { return uint64(r.unit) * space.Align }

// replicaState is the stage of a replica's life. The order of the values matters, because code compares them.
type replicaState uint8

const (
	reserved     replicaState = 1 + iota // a client is writing it
	filling                              // its owner is fetching it
	live                                 // it can be read
	dropDeferred                         // it was replaced, and is dropped once the owners have confirmed the new version
	dropping                             // its owner has been told to forget it
	dropped                              // its owner has forgotten it; its space is freed after its last reader
	quarantined                          // its put was abandoned; its space is freed once the writer is fenced
)

// links are the pointers of a node in a doubly linked list.
type links struct{ prev, next ref }

const (
	bySegment = iota
	byTenant
	byAddress
)

// list is a doubly linked list of replicas, the most recently used first.
type list struct {
	head, tail ref
	len        int
	// cursor is a replica in the list, or 0 for the position before the first. In a draining segment it is the last replica that could not
	// be moved. Elsewhere it is the last one that sortIn has placed.
	cursor ref
}

const (
	keyUnit      = 16
	splitBuckets = 64 // the number of buckets that are split together, so that their cache misses overlap
)

// index stores objects, their keys and their replicas. Its hash table grows by a few buckets at a time (linear hashing), so no insertion
// takes long.
type index struct {
	objects  slab.Of[object]
	replicas slab.Of[replica]
	keys     [protocol.MaxKey/keyUnit + 1]slab.Bytes // one slab for each key length, rounded up to keyUnit
	buckets  slab.Of[ref]
	indexed  int

	prefetched uint64 // the sum of the prefetching loads, which keeps the compiler from removing them
}

func (x *index) init() {
	x.objects, x.replicas, x.buckets = slab.New[object](), slab.New[replica](), slab.New[ref]()
	for class := 1; class < len(x.keys); class++ {
		x.keys[class] = slab.NewBytes(class * keyUnit)
	}
	x.buckets.New()
}

func (x *index) eachSlab(fn func(*slab.Bytes)) {
	fn(&x.objects.Bytes)
	fn(&x.replicas.Bytes)
	fn(&x.buckets.Bytes)
	for class := 1; class < len(x.keys); class++ {
		fn(&x.keys[class])
	}
}

func (x *index) keysOf(o *object) *slab.Bytes { return &x.keys[(int(o.keyBytes)+keyUnit-1)/keyUnit] }

func (x *index) key(o *object) []byte { return x.keysOf(o).At(o.key)[:o.keyBytes] }

func (x *index) is(o *object, tenant uint16, k *Key) bool {
	return o.hash == k.Hash && o.tenant == tenant && bytes.Equal(x.key(o), k.Bytes)
}

func (x *index) newObject(tenant uint16, k *Key) (ref, *object) {
	id := x.objects.New()
	o := x.objects.At(id)
	o.hash, o.tenant, o.keyBytes = k.Hash, tenant, uint16(len(k.Bytes))
	o.key = x.keysOf(o).New()
	copy(x.key(o), k.Bytes)
	return id, o
}

func (x *index) freeObject(id ref) {
	o := x.objects.At(id)
	if o.flags&indexed != 0 {
		at := x.bucket(o.hash)
		for *at != id {
			at = &x.objects.At(*at).chain
		}
		*at = o.chain
		x.indexed--
	}
	x.keysOf(o).Free(o.key)
	x.objects.Free(id)
}

// bucket returns the head of the chain that has all indexed objects with a hash.
func (x *index) bucket(hash uint64) *ref {
	n := uint64(x.buckets.Len())
	mask := uint64(1)<<bits.Len64(n-1) - 1
	i := hash & mask
	if i >= n {
		i &= mask >> 1
	}
	return x.buckets.At(ref(i + 1))
}

func (x *index) insert(id ref) {
	x.link(id)
	x.objects.At(id).flags |= indexed
	x.indexed++
	if x.indexed <= x.buckets.Len()/2 {
		return
	}
	from := uint(x.buckets.Len())
	to := from + min(from, splitBuckets)
	origin := func(n uint) *ref { return x.buckets.At(ref(n&^(1<<(bits.Len(n)-1)) + 1)) }
	for n := from; n < to; n++ {
		if id := *origin(n); id != 0 {
			x.prefetched += x.objects.At(id).hash
		}
	}
	for n := from; n < to; n++ {
		x.buckets.New()
		split := origin(n)
		moved := *split
		for *split = 0; moved != 0; {
			next := x.objects.At(moved).chain
			x.link(moved)
			moved = next
		}
	}
}

func (x *index) link(id ref) {
	o := x.objects.At(id)
	head := x.bucket(o.hash)
	o.chain, *head = *head, id
}

// Prefetch loads the buckets and objects of keys into the CPU's cache. The loads do not depend on each other, so their cache misses
// overlap.
func (x *index) Prefetch(keys []Key) {
	if len(keys) < 4 {
		return
	}
	for i := range keys {
		x.prefetched += uint64(*x.bucket(keys[i].Hash))
	}
	for i := range keys {
		if id := *x.bucket(keys[i].Hash); id != 0 {
			x.prefetched += x.objects.At(id).hash
		}
	}
}

// find returns the complete version of a key, or 0 and nil.
func (x *index) find(tenant uint16, k *Key) (ref, *object) {
	for id := *x.bucket(k.Hash); id != 0; {
		o := x.objects.At(id)
		if x.is(o, tenant, k) && o.state == complete {
			return id, o
		}
		id = o.chain
	}
	return 0, nil
}

// newReplica adds a replica to an object. Adding stripes in descending order is fastest, because the list is searched from its head.
func (x *index) newReplica(id ref, stripe uint32) (ref, *replica) {
	at := &x.objects.At(id).replicas
	for *at != 0 && x.replicas.At(*at).index < stripe {
		at = &x.replicas.At(*at).next
	}
	rid := x.replicas.New()
	r := x.replicas.At(rid)
	r.object, r.index, r.next, *at = id, stripe, *at, rid
	return rid, r
}

func (x *index) freeReplica(rid ref) {
	r := x.replicas.At(rid)
	at := &x.objects.At(r.object).replicas
	for *at != rid {
		at = &x.replicas.At(*at).next
	}
	*at = r.next
	x.replicas.Free(rid)
}

// replicasOf yields the replicas of an object. The caller may free the current one.
func (x *index) replicasOf(o *object) func(func(ref, *replica) bool) {
	return func(yield func(ref, *replica) bool) {
		for rid := o.replicas; rid != 0; {
			r := x.replicas.At(rid)
			next := r.next
			if !yield(rid, r) {
				return
			}
			rid = next
		}
	}
}

func (x *index) push(l *list, which int, rid ref) {
	x.replicas.At(rid).links[which] = links{next: l.head}
	l.len++
	if l.head == 0 {
		l.tail = rid
	} else {
		x.replicas.At(l.head).links[which].prev = rid
	}
	l.head = rid
}

func (x *index) unlink(l *list, which int, rid ref) {
	at := x.replicas.At(rid).links[which]
	if l.cursor == rid {
		l.cursor = at.prev
	}
	l.len--
	if at.prev == 0 {
		l.head = at.next
	} else {
		x.replicas.At(at.prev).links[which].next = at.next
	}
	if at.next == 0 {
		l.tail = at.prev
	} else {
		x.replicas.At(at.next).links[which].prev = at.prev
	}
}

func (x *index) toFront(l *list, which int, rid ref) {
	if l.head != rid {
		x.unlink(l, which, rid)
		x.push(l, which, rid)
	}
}

func (x *index) toBack(l *list, which int, rid ref) {
	if l.tail != rid {
		x.unlink(l, which, rid)
		x.replicas.At(rid).links[which] = links{prev: l.tail}
		x.replicas.At(l.tail).links[which].next, l.tail, l.len = rid, rid, l.len+1
	}
}

// groups maps the hash of each group to one member of its ring.
type groups map[uint64]ref

func (g groups) join(x *index, id ref) {
	o := x.objects.At(id)
	if o.group == 0 {
		return
	}
	first := g[o.group]
	if first == 0 {
		g[o.group], o.peers = id, links{id, id}
		return
	}
	next := &x.objects.At(first).peers.next
	o.peers = links{first, *next}
	x.objects.At(*next).peers.prev, *next = id, id
}

func (g groups) leave(x *index, id ref) {
	o := x.objects.At(id)
	switch at := o.peers; at.next {
	case 0:
	case id:
		delete(g, o.group)
	default:
		x.objects.At(at.prev).peers.next, x.objects.At(at.next).peers.prev, g[o.group] = at.next, at.prev, at.next
	}
	o.peers = links{}
}
