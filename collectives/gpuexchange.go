package collectives

import (
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// The parts of an exchange may refer to GPU memory, which the receivers read (pull) before the exchange is decided. Unlike shared memory,
// GPU memory vanishes when its owner dies, so such an exchange needs a completion hop even within one host. A rank that pulls sets a flag
// in its staging buffer, and all ranks take part in the hop if any has set it.

// PullBytes is the size of a reference to GPU memory in a part.
const PullBytes = extentBytes

// pullsAt is the offset in the call header of the flag that a rank pulls. It reuses the field header.balance, which an exchange does not
// need.
const pullsAt = 56

// Pools returns the GPU memory of the process.
func (x *Blocks) Pools() *executor.Pools { return &executor.Process }

// WillPull announces that this rank will read the peers' GPU memory. The callback fetch then runs before Take, with the same parts.
// WillPull may be called only from Fill, and not in an exchange that is half of a pair.
func (x *Blocks) WillPull(fetch func(parts [][]byte)) {
	o := x.op
	o.remote.used, o.remote.pulls, o.remote.fetch, o.holds = true, true, fetch, true
}

// Offer writes a reference to b into dst, so that a peer can pass it to Pull. b must lie in pool, and all GPU work that writes it must have
// finished. Offer may be called only from Fill, and b must stay unchanged until the exchange has ended.
func (x *Blocks) Offer(dst, b []byte, pool *executor.Pool) error {
	clear(dst[:PullBytes])
	if len(b) == 0 {
		return nil
	}
	g := x.gpus
	if !slices.Contains(g.offered, pool) {
		pool.Retain()
		g.offered = append(g.offered, pool)
	}
	_, err := g.describe(x.c.common, x.op, dst[:0:PullBytes], b)
	return err
}

// offerFailure returns the permanent error of a GPU whose memory the group has offered, or nil. If a peer cannot access that GPU directly,
// this process copies the data for it, and may meet such an error then.
func (g *gpus) offerFailure() error {
	for _, pool := range g.offered {
		if err := pool.Device.Err(); err != nil {
			return err
		}
	}
	return nil
}

// Offered returns the number of bytes that a reference stands for.
func Offered(reference []byte) uint64 { return parseExtent(reference).length }

// Executor returns the group's executor on a GPU, for QueuePulls and ViewPulls.
func (x *Blocks) Executor(d *gpu.Device) (*executor.Executor, error) { return x.gpus.executor(d) }

// Pull reads the GPU memory that a rank has offered into dst, which must have Offered(reference) bytes. The read is complete by the
// time Take is called. Pull may be called only from fetch, and dst must stay valid until the exchange has ended.
func (x *Blocks) Pull(rank int, reference, dst []byte) {
	if len(dst) == 0 {
		return
	}
	e, r := parseExtent(reference), x.c.reader.newRead(x.op, x.op.Ver.peers[rank])
	r.requests = append(r.requests, device.Request{Op: device.Read, Key: e.key, Offset: e.offset, Local: dst})
	x.op.remote.reads = append(x.op.remote.reads, partRead{read: r})
}

// QueuePulls queues the copies of the earlier calls of Pull on exec, if their sources are mapped already. It reports whether there were
// such calls, and all were queued. Work that fetch queues on exec after that has finished by the time Take is called.
//
// The copies start with the next rank and wrap around, also those that are posted to the transport instead. If all ranks began with the
// same peer, they would share its links while those of the others are idle.
func (x *Blocks) QueuePulls(exec *executor.Executor) (all bool) {
	me, size := x.c.cfg.Rank, x.c.size
	slices.SortStableFunc(x.op.remote.reads, func(a, b partRead) int { return (a.from.Rank-me+size)%size - (b.from.Rank-me+size)%size })
	all = len(x.op.remote.reads) > 0
	for _, r := range x.op.remote.reads {
		all = r.queueOn(exec, x.op.Deadline) && all
	}
	return all
}

// ViewPulls lets kernels read the peers' memory in place of the copies that the earlier calls of Pull would make. For each rank that was
// pulled from, it sets sources[rank] to that memory. It reports whether there were such ranks, and all of their memory is mapped. If not,
// it changes nothing.
//
// Only the work that fetch queues on exec may read the sources. They stay mapped until that work has finished, which is before Take is
// called and before their owners may reuse them. The destinations of Pull have undefined contents.
func (x *Blocks) ViewPulls(exec *executor.Executor, sources [][]byte) bool {
	reads := x.op.remote.reads
	for i, r := range reads {
		if !r.view(exec.Device) {
			for _, earlier := range reads[:i] {
				earlier.copies.release(false)
			}
			return false
		}
	}
	for _, r := range reads {
		sources[r.from.Rank] = r.copies.views[0].source
		r.awaitOn(exec, x.op.Deadline)
	}
	return len(reads) > 0
}

// coverFetch makes an exchange's queued reads also wait for the GPU work that the fetch callback has queued after them.
func (x *remote) coverFetch() {
	for _, r := range x.reads {
		if r.state == readQueued {
			r.copies.ticket = r.copies.exec.Ticket()
		}
	}
}

// StartPulls starts the reads of an exchange of GPU memory if all members have arrived, so that they run while the caller does other work.
// It does not wait, and leaves all errors for Step to report. o must be the head.
func (c *Comm) StartPulls(o *Op) {
	sp := &c.paths.staging
	if !o.remote.pulls || o.remote.fetched || !o.Sent() {
		return
	}
	if _, ended := o.Ver.cut(); ended || o.Ver.Fail != "" || sp.arrive(o) == Mismatch || o.arrived < sp.size || !sp.allSingle(o) {
		return
	}
	if sp.reviewClaims(o) != Done {
		return
	}
	_ = sp.fetch(o) // after an error, Step fetches again
	for _, r := range o.remote.reads {
		if r.state == readQueued {
			r.copies.exec.Submit()
		} else if r.state == readDue {
			r.post()
		}
	}
}

// recordAwaitedPull records a rank whose GPU memory the exchange is still reading, so that Missing can report it.
func (sp *stagingPath) recordAwaitedPull(o *Op) {
	var awaited uint64
	if i := slices.IndexFunc(o.remote.reads, func(r partRead) bool { return r.part == nil }); i >= 0 {
		awaited = stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.remote.reads[i].from.Slot)
	}
	sp.awaits[0].Store(awaited)
}
