package rma

import (
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/rails"
)

// railSession is the target's end of an RDMA lane. The adapter moves the data, and the session only answers the control
// connection. The RDMA connection ends with it.
type railSession struct {
	server   *Server
	control  control
	relayed  relayedGrants
	grantee  rails.Grantee
	nearGPUs uint64 // the ports near this process's GPU memory when the session began

	answering sync.Mutex  // guards what follows; it is taken before mu
	rail      *rails.Rail // set once the RDMA connection exists
	grants    []rails.Grant
	gpus      []*gpu.Device // the GPUs of granted regions that need a flush after writes
	farGPU    *gpu.Device   // a GPU for which a grant has required a bounce buffer
	stage     bounceStage
	gate      writeGate

	mu     sync.Mutex
	end    rails.End
	fenced bool
	asked  map[uint64]uint64 // maps a Key.ID to the secret for which the lane last asked for a grant
}

// holds reports whether the lane may have a grant for a key.
func (x *railSession) holds(k device.Key) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.asked[k.ID] == k.Secret
}

// noteAsked records that the lane asks for k. It is called before the grant is made, so that Server.endGrants cannot miss it.
func (x *railSession) noteAsked(k device.Key) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.asked == nil {
		x.asked = map[uint64]uint64{}
	}
	if x.server.table.Valid(k) {
		x.asked[k.ID] = k.Secret
	}
}

func (x *railSession) fence() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.fenced = true
	if x.end.Conn != nil {
		x.end.Close()
	}
	abort(x.control.conn)
}

func (x *railSession) run(id uint64, need rails.Need) error {
	set := x.server.options.Rails
	mine := hello{flags: flagRails | flagNear, words: [4]uint64{featureLayouts, 0, id}}
	if set != nil {
		if !set.Budget.Take(need) {
			mine.words[1] = 1
			_, err := x.control.conn.Write(mine.encode())
			return err
		}
		defer set.Budget.Release()
	}
	x.nearGPUs, mine.words[3] = set.Near()
	defer x.freeBounces()
	defer x.relayed.end()
	defer x.fence() // runs before relayed.end, which may wait for a slow registration
	if _, err := x.control.conn.Write(mine.encode()); err != nil {
		return err
	}
	for {
		request, err := x.control.read()
		if err == nil {
			err = x.answer(&codec.Decoder{Rest: request}, x.control.begin())
		}
		if err == nil {
			err = x.control.write()
		}
		if err != nil {
			return err
		}
	}
}

// answer performs a request. Its error ends the session.
func (x *railSession) answer(d *codec.Decoder, e *codec.Encoder) error {
	x.answering.Lock()
	defer x.answering.Unlock()
	switch kind := d.U8(); {
	case kind == controlPorts && d.Complete():
		appendOutcome(e, nil)
		if x.control.near {
			e.U64(x.nearGPUs)
		}
		AppendPorts(e, x.server.options.Rails.Ports())
	case kind == controlConnect && x.rail == nil:
		return x.connect(d, e)
	case (kind == controlGrant || kind == controlLocate) && x.rail != nil:
		x.grantee.Follows = kind == controlLocate
		return x.grant(d, e)
	case kind == controlBounce && x.rail != nil:
		return x.bounce(d, e)
	case kind == controlFlush && d.Complete():
		var err error
		for _, g := range x.gpus {
			err = errors.Join(err, g.FlushWrites())
		}
		appendOutcome(e, nil)
		e.Bool(x.server.gpuStatus(err) == statusOK)
	case kind == controlFence:
		lane := d.U64()
		if !d.Complete() {
			return errControl
		}
		x.server.fence(lane)
		appendOutcome(e, nil)
	default:
		return errControl
	}
	return nil
}

func (x *railSession) connect(d *codec.Decoder, e *codec.Encoder) error {
	all := x.server.options.Rails.Rails()
	index, address := int(d.U8()), d.Bytes()
	if !d.Complete() || index >= len(all) {
		return errControl
	}
	end, err := all[index].NewEnd(true)
	if err == nil {
		err = x.adopt(end, end.Rail, address)
	}
	appendOutcome(e, err)
	if err != nil {
		return nil
	}
	e.Bytes(end.Address())
	e.U8(uint8(end.Limits.PieceShift))
	e.U64(end.Probe.Addr)
	e.U64(end.Probe.RemoteKey)
	return x.control.conn.SetDeadline(time.Time{})
}

// adopt connects end to the initiator's address and makes it the session's connection, unless the session has been fenced.
func (x *railSession) adopt(end rails.End, rail *rails.Rail, address []byte) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	err := net.ErrClosed
	if !x.fenced {
		err = end.Connect(address)
	}
	if err != nil {
		end.Close()
		return fmt.Errorf("%s: %w", rails.Name(rail.Port), err)
	}
	x.end, x.rail = end, rail
	return nil
}

func (x *railSession) grant(d *codec.Decoder, e *codec.Encoder) error {
	x.grants = x.grants[:0]
	for len(d.Rest) > 0 {
		key, index := device.Key{ID: d.U64(), Secret: d.U64()}, d.U64()
		if d.Bad || len(x.grants) == maxGrants {
			return errControl
		}
		x.noteAsked(key)
		g, holder, err := x.server.options.Rails.Grant(x.rail, x.grantee, key, index)
		if err != nil && !errors.Is(err, device.ErrKey) {
			appendOutcome(e, err)
			return nil
		}
		x.grants = append(x.grants, g)
		x.noteGrant(g, holder)
	}
	appendOutcome(e, nil)
	for _, g := range x.grants {
		appendGrant(e, g)
	}
	return nil
}
