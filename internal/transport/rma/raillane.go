package rma

import (
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/rails"
)

// maxStaged is how many staging buffers a lane may hold.
const maxStaged = 8

// railLane is a lane whose slices are chains of work requests on an RDMA connection. Over a control connection, it asks the target for a
// grant (an address and a remote key) for each piece that it accesses, and caches the grants. If a key has been revoked since its grant,
// the adapter breaks the connection. The next lane then asks again, and learns that the key is not valid.
type railLane struct {
	*lane
	conn          *railConnection
	rail          *rails.Rail
	answerTimeout time.Duration // the timeout for an answer; 0 if the control connection has no other path to try

	answers chan []byte
	reader  sync.WaitGroup

	asked   atomic.Bool // a request is open on the Relay; the goroutine that clears this fills answer and sends it to relayed
	answer  []byte
	relayed chan []byte

	// Guarded by lane.sending:
	chain   chainBuilder
	bounces bounces

	// Guarded by lane.receiving:
	polled int // completed chains that an inline Poll has left to the lane's goroutine
	copier gpucopy.Copier

	calling sync.Mutex // held from the start of a control request until its answer has been read
	timer   *time.Timer

	mu       sync.Mutex // guards what follows
	posted   []postedChain
	first    int // the index of the oldest chain in the ring posted
	count    int
	requests int
	staged   int
	bounced  int
	room     chan struct{} // signalled when a chain completes
}

// postedChain records the resources that a sent slice holds until it completes.
type postedChain struct {
	requests int
	flush    bool
	bounce   *bounceBuffer
	empties  bool // it writes to bounce, which the target must then copy to the regions
	stage    *rails.Buffer
	copies   [][]byte // the destinations of a read's staged bytes, in order
}

func newRailLane(r *Remote, p *path, c *railConnection, patience time.Duration) *lane {
	l := &railLane{
		lane: newLane(r, p, c.id, "rdma"), conn: c, rail: c.Rail, answerTimeout: patience,
		answers: make(chan []byte), room: make(chan struct{}, 1), posted: make([]postedChain, 128), timer: time.NewTimer(time.Hour),
	}
	l.relayed = make(chan []byte, 1)
	l.timer.Stop()
	l.chain.init(r.options.Rails, c.Rail, c)
	l.carrier, l.pacer = l, pacer{rtt: c.rtt, rail: true, portRate: p.rate}
	l.reader.Go(l.readAnswers)
	return l.lane
}

func (l *railLane) close() {
	l.conn.Close()
	abort(l.conn.control.conn)
}

// settled reports whether no write of the closed lane can still land, so that it needs no fence.
func (l *railLane) settled() bool { return !l.bounces.used.Load() && l.conn.Settled() }

func (l *railLane) free() {
	l.reader.Wait()
	var unfinished []*rails.Buffer
	for l.count > 0 {
		if stage := l.pop(); stage != nil {
			unfinished = append(unfinished, stage)
		}
	}
	l.conn.PutAll(unfinished)
	if l.chain.stage != nil {
		l.rail.Put(l.chain.stage)
	}
}

// readAnswers passes the target's answers to the lane. It also detects at once that the target's process or session has ended, which the
// adapter would report only after a timeout.
func (l *railLane) readAnswers() {
	defer bug.Caught()
	for {
		b, err := l.conn.control.read()
		if err != nil {
			l.remote.broken(l.lane, controlError{err})
			return
		}
		select {
		case l.answers <- b:
		case <-l.ended:
			return
		}
	}
}

// call sends the control message that was begun, and waits for the answer. If l.answerTimeout is 0, only the pool's check for stalls limits the
// wait.
func (l *railLane) call() (d codec.Decoder, err error) {
	if err := l.conn.control.write(); err != nil {
		return d, controlError{err}
	}
	return l.await(l.answers)
}

func (l *railLane) await(answers <-chan []byte) (d codec.Decoder, err error) {
	if l.answerTimeout > 0 {
		l.timer.Reset(l.answerTimeout)
		defer l.timer.Stop()
	}
	select {
	case b := <-answers:
		l.steps.Add(1)
		return parseAnswer(b)
	case <-l.timer.C:
		return d, controlError{os.ErrDeadlineExceeded}
	case <-l.ended:
		return d, net.ErrClosed
	}
}

func (l *railLane) send(wait bool) (done bool, err error) {
	for {
		s, q, epoch := l.remote.nextUnsent(l.lane)
		if s == nil {
			return true, nil
		}
		missing := lacksFence
		if q != nil {
			if missing, err = l.post(s, q, epoch, wait); err != nil {
				return false, err
			}
		}
		if !wait {
			return missing == lacksNothing, nil
		}
		if err := l.obtain(missing, s); err != nil {
			return false, err
		}
	}
}

// lack is what a slice still needs before it can be posted. Obtaining it blocks, so that is done without the guard of the slice's queue.
type lack uint8

const (
	lacksNothing lack = iota
	lacksFence
	lacksGrants
	lacksBounce
	lacksStage
	lacksRoom
)

func (l *railLane) obtain(what lack, s *slice) (err error) {
	if what == lacksFence || what == lacksGrants || what == lacksBounce {
		l.calling.Lock()
		defer l.calling.Unlock()
	}
	switch what {
	case lacksFence: // wait for the answer, because later slices bypass the target's process and could overtake the fence
		e := l.conn.control.begin()
		e.U8(controlFence)
		e.U64(s.fence)
		if _, err = l.call(); err == nil {
			l.remote.finish(l.lane, &l.unsent, nil)
		}
	case lacksGrants:
		var d codec.Decoder
		l.chain.appendGrantRequest(l.conn.control.begin())
		if d, err = l.ask(); err == nil {
			err = l.chain.takeGrants(&d)
		}
		if err == nil && len(l.chain.moved) > 0 {
			l.remote.relocate(l.lane, l.chain.moved)
		}
	case lacksBounce:
		l.bounces.prepared = true
		err = l.askBounce(&l.bounces.buffers[l.bounces.next], l.bounces.action)
	case lacksStage:
		if l.chain.stage == nil { // a later part of the slice may have found a spare buffer
			l.chain.stage, err = l.rail.NewBuffer(s.gpu)
		}
	case lacksRoom:
		select {
		case <-l.room:
		case <-l.ended:
			err = net.ErrClosed
		}
	}
	return err
}

// post posts a slice, or finishes it if it is refused or drained, or returns what it lacks. own is set if the caller is the lane's
// goroutine.
func (l *railLane) post(s *slice, q *queue, epoch uint64, own bool) (missing lack, _ error) {
	defer func() { l.bounces.prepared = l.bounces.prepared && missing != lacksNothing }()
	if !q.enter(epoch) {
		l.remote.finish(l.lane, &l.unsent, nil)
		return lacksNothing, nil
	}
	defer q.leave()
	if !l.hasRoom(maxRequestsPerPart * s.parts) {
		return lacksRoom, nil
	}
	missing, refusal := l.chain.build(s)
	if missing == lacksBounce {
		missing, refusal = l.buildBounced(s)
	}
	if refusal != nil {
		l.remote.finish(l.lane, &l.unsent, refusal)
	}
	if missing != lacksNothing || refusal != nil {
		return missing, nil
	}
	op, wakeReader := s.op, own || !s.inline
	s.direct = l.chain.direct
	l.push(op)
	l.remote.markSent(l.lane)
	err := l.conn.Post(op, l.chain.requests)
	if wakeReader {
		signal(l.replies)
	}
	return lacksNothing, err
}

func (l *railLane) hasRoom(requests int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.count < len(l.posted) && l.staged < maxStaged && l.requests+requests <= l.conn.Limits.Requests
}

// push records the chain that was just built, and takes its staging buffer if it uses one.
func (l *railLane) push(op device.Op) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c, b := &l.posted[(l.first+l.count)%len(l.posted)], &l.chain
	c.requests, c.flush, c.copies, b.copies = len(b.requests), b.flush, b.copies, c.copies
	c.bounce = b.bounce
	if c.bounce != nil {
		c.empties, l.bounced, l.bounces.next = op == device.Write, l.bounced+1, (l.bounces.next+1)%bounceBuffers
	}
	if b.stagedBytes > 0 {
		c.stage, b.stage = b.stage, nil
		l.staged++
	}
	l.count, l.requests = l.count+1, l.requests+c.requests
}

func (l *railLane) oldest() *postedChain {
	l.mu.Lock()
	defer l.mu.Unlock()
	return &l.posted[l.first]
}

// pop forgets the oldest chain, and returns its staging buffer or nil.
func (l *railLane) pop() *rails.Buffer {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := &l.posted[l.first]
	stage := c.stage
	if stage != nil {
		l.staged--
	}
	if c.bounce != nil {
		l.bounced--
	}
	l.first, l.count, l.requests = (l.first+1)%len(l.posted), l.count-1, l.requests-c.requests
	clear(c.copies)
	*c = postedChain{copies: c.copies[:0]}
	return stage
}

func (l *railLane) receive(wait bool) (done bool, err error) {
	for l.remote.oldestSent(l.lane) != nil {
		chains, err := l.conn.Poll()
		chains, l.polled = chains+l.polled, 0
		var unflushed error
		flush, calls := l.needsTarget(chains)
		if err == nil && calls && !wait {
			l.polled = chains
			signal(l.replies)
			return false, nil
		}
		if err == nil && flush {
			unflushed, err = l.flush()
		}
		if err != nil && calls { // these chains need the target to complete, so their slices will be repeated
			return false, err
		}
		for i := range chains {
			s := l.remote.oldestSent(l.lane)
			if s == nil { // the lane is dead, and its slices will be repeated
				return true, nil
			}
			s.batched = i > 0
			if err := l.complete(s, unflushed); err != nil {
				return false, err
			}
		}
		switch {
		case err != nil, chains > 0:
		case wait:
			err = l.conn.Wait()
		default:
			return false, nil
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}

// needsTarget examines the given number of oldest chains. flush reports whether one has written to a GPU that the target must flush, and
// calls whether one needs any control request to complete.
func (l *railLane) needsTarget(chains int) (flush, calls bool) {
	if chains == 0 {
		return false, false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range chains {
		c := &l.posted[(l.first+i)%len(l.posted)]
		flush, calls = flush || c.flush, calls || c.flush || c.empties
	}
	return flush, calls
}

// flush asks the target to make the completed writes visible to its GPUs. outcome is the error for those writes, and err is the lane's.
func (l *railLane) flush() (outcome, err error) {
	l.calling.Lock()
	defer l.calling.Unlock()
	l.conn.control.begin().U8(controlFlush)
	d, err := l.call()
	if err == nil && !d.Bool() {
		outcome = gpu.ErrPeerCopy
	}
	return outcome, err
}

func (l *railLane) complete(s *slice, unflushed error) (broken error) {
	var err error
	c, w := l.oldest(), s.work
	if c.flush {
		err = unflushed
	}
	if c.empties {
		err, broken = l.emptyBounce(s, c.bounce)
		if broken != nil {
			return broken
		}
	}
	if s.op == device.Read && s.gpu != nil {
		err = s.gpu.FlushWrites()
	}
	if s.op == device.Read && c.stage != nil && err == nil && w.queue.enter(w.epoch) {
		from := c.stage.Bytes
		for _, to := range c.copies {
			l.copier.Copy(s.gpu, to, from[:len(to)])
			from = from[len(to):]
		}
		err = l.copier.Wait()
		w.queue.leave()
	}
	if stage := l.pop(); stage != nil {
		l.rail.Put(stage)
	}
	signal(l.room)
	l.steps.Add(1)
	l.remote.finish(l.lane, &l.sent, err)
	return nil
}
