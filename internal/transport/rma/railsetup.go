package rma

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/rails"
)

// controlError is a failure of a control connection, as opposed to one of its rail.
type controlError struct{ error }

func (e controlError) Unwrap() error { return e.error }

// unreachableError says that two ports could not be connected or have failed their test read.
type unreachableError struct{ error }

func (e unreachableError) Unwrap() error { return e.error }

var errNoRoom = errors.New("the peer has no room for another connection")

// openControl exchanges the hellos of a control connection.
func openControl(c net.Conn, need rails.Need) (*control, error) {
	theirs, err := exchange(c, hello{flags: flagRails | flagNear | flagBounce, words: [4]uint64{featureLayouts, uint64(need)}})
	if err == nil && theirs.flags&flagRails == 0 {
		err = errControl
	}
	if err != nil {
		return nil, controlError{err}
	}
	if theirs.words[1] != 0 && need != rails.Essential {
		return nil, errNoRoom
	}
	return &control{conn: c, near: theirs.flags&flagNear != 0, theirs: theirs}, nil
}

// hasLayouts reports whether the target has featureLayouts.
func (c *control) hasLayouts() bool { return c.theirs.words[0]&featureLayouts != 0 }

// call sends the message that was begun and reads the answer, during the setup.
func (c *control) call() (d codec.Decoder, err error) {
	var b []byte
	if err = c.write(); err == nil {
		b, err = c.read()
	}
	if err != nil {
		return d, controlError{err}
	}
	return parseAnswer(b)
}

// peerPorts is what a target says about its RDMA ports.
type peerPorts struct {
	ports      []rdma.Port
	gpus, host uint64 // as rails.Set.Near returns them
	hasLayouts bool
}

// askPorts asks the target for its ports, and closes c.
func askPorts(c net.Conn) (p peerPorts, err error) {
	defer c.Close()
	x, err := openControl(c, rails.Essential)
	if err != nil {
		return p, err
	}
	x.begin().U8(controlPorts)
	d, err := x.call()
	if err != nil {
		return p, err
	}
	if x.near {
		p.gpus = d.U64()
	}
	p.host, p.hasLayouts = x.theirs.words[3], x.hasLayouts()
	p.ports, err = ParsePorts(&d)
	return p, err
}

// railConnection is an RDMA lane's transport after the setup.
type railConnection struct {
	rails.End
	control    *control
	id         uint64
	pieceShift uint // the target's Limits.PieceShift
	rtt        time.Duration
}

// openRail connects a local rail to the target's port with the given index, over the control connection c. limit is the timeout of the test
// read.
func openRail(ctx context.Context, c net.Conn, rail *rails.Rail, port int, need rails.Need, limit time.Duration) (_ *railConnection, err error) {
	conn := new(railConnection)
	if conn.control, err = openControl(c, need); err != nil {
		return nil, err
	}
	conn.id = conn.control.theirs.words[2]
	if conn.End, err = rail.NewEnd(false); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			conn.Close()
		}
	}()
	e := conn.control.begin()
	e.U8(controlConnect)
	e.U8(uint8(port))
	e.Bytes(conn.Address())
	d, err := conn.control.call()
	if err != nil && !rails.IsPinError(err) && !errors.As(err, new(controlError)) { // on RoCE this means that the target has no route to our port
		err = unreachableError{err}
	}
	if err != nil {
		return nil, err
	}
	address, shift := d.Bytes(), uint(d.U8())
	probe := rdma.Request{Remote: d.U64(), RemoteKey: d.U64(), Length: rails.ProbeBytes}
	if !d.Complete() || shift < rails.MinPieceShift || shift > rails.MaxPieceShift {
		return nil, errControl
	}
	if err = conn.Connect(address); err != nil {
		return nil, unreachableError{err}
	}
	conn.pieceShift, probe.Local, probe.LocalKey = shift, conn.Probe.Addr+rails.ProbeBytes, conn.Probe.LocalKey
	if err = conn.test(ctx, probe, limit); err != nil {
		return nil, unreachableError{fmt.Errorf("a test read has failed: %w; check the link, and both ends with serry doctor", err)}
	}
	return conn, c.SetDeadline(time.Time{})
}

// test performs one read to verify the connection. Setup can succeed on a rail whose link is broken, and the first slices would then stall
// until they time out.
func (c *railConnection) test(ctx context.Context, probe rdma.Request, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	stop := context.AfterFunc(ctx, c.Close)
	start := now()
	err := c.Post(device.Read, []rdma.Request{probe})
	for chains := 0; err == nil && chains == 0; {
		if err = c.Wait(); err == nil {
			chains, err = c.Poll()
		}
	}
	c.rtt = now() - start
	if !stop() {
		return fmt.Errorf("no answer in %v", c.rtt.Round(time.Millisecond))
	}
	return err
}
