package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/store/internal/owner"
	"github.com/serry-project/serry/store/internal/protocol"
)

// ErrPinsLost is returned by Close if hard-pinned objects in the client's memory could be neither
// moved nor saved to a disk. The client is closed all the same.
var ErrPinsLost = errors.New("hard pins were lost")

// saveTime is how long Close waits for each way of keeping the objects in memory.
const saveTime = 10 * time.Second

// saveMemory keeps what it can of a closing client's memory: all of it on disks, or else the hard
// pins. It returns why something was not kept.
func (c *Client) saveMemory() error {
	all := c.Segments()
	memory := slices.DeleteFunc(slices.Clone(all), (*Segment).Disk)
	switch len(memory) {
	case 0:
		return nil
	case len(all):
		return c.movePins(memory)
	}
	err := c.saveWithDisks(memory)
	if err != nil {
		c.cfg.Log.Warn("not all objects in memory have reached a disk", "reason", err)
	}
	return err
}

// saveWithDisks offloads the objects that are only in a client's memory. The master directs that
// if it answers. Otherwise the client's own owner writes them, as it does if the master leaves
// hard pins behind although the disks may have room.
func (c *Client) saveWithDisks(memory []*Segment) error {
	if !c.Connected() {
		return c.saveAlone()
	}
	gone, err := c.offload(memory)
	if gone {
		return c.saveAlone()
	}
	if err == nil {
		return nil
	}
	unmoved := c.movePins(memory)
	if !errors.Is(err, ErrNoSpace) && c.owner.UnsavedPins() > 0 {
		return c.saveAlone()
	}
	return cmp.Or(unmoved, err)
}

func (c *Client) saveAlone() error {
	ctx, cancel := context.WithTimeout(context.Background(), saveTime)
	defer cancel()
	return c.owner.Save(ctx)
}

// offload asks the master to drain memory segments onto disks. gone is true if that failed because the master is no longer there.
func (c *Client) offload(memory []*Segment) (gone bool, err error) {
	deadline := time.Now().Add(saveTime)
	s, err := c.link.Session(context.Background(), time.Now())
	if err == nil {
		_, err = s.Query(context.Background(), deadline, protocol.Drain, protocol.Query{Drop: partIDs(memory...), DiskOnly: true})
	}
	return errors.Is(err, ErrUnavailable) && (time.Now().Before(deadline) || !errors.As(err, new(*protocol.RemoteError))), err
}

// movePins asks the master to move the hard pins in memory segments to other clients.
func (c *Client) movePins(memory []*Segment) error {
	pinned := slices.ContainsFunc(memory, func(s *Segment) bool {
		return slices.ContainsFunc(s.parts, (*owner.Segment).MayHoldPins)
	})
	if !pinned || c.embedded != nil {
		return nil
	}
	s, err := c.link.Session(context.Background(), time.Now())
	if err != nil || !c.Connected() {
		return errors.New("no master answers, and this owner has no disk")
	}
	if !s.Supports(protocol.MinorPins) {
		return errors.New("the master is of a release that cannot move them")
	}
	q := protocol.Query{Drop: partIDs(memory...), PinsOnly: true}
	_, err = s.Query(context.Background(), time.Now().Add(saveTime), protocol.Drain, q)
	return err
}

// closeOwner withdraws the client's segments, and reports the hard pins that were lost with them.
// why is the result of saveMemory. A loss is logged too, because many callers of Close ignore its
// error.
func (c *Client) closeOwner(why error) error {
	// A client's own master ends with it, so without a disk nothing was meant to outlive it.
	transient := c.embedded != nil && !slices.ContainsFunc(c.Segments(), (*Segment).Disk)
	err := c.owner.Close()
	pins := c.owner.UnsavedPins()
	if pins == 0 || transient {
		return err
	}
	lost := fmt.Errorf("store: %w: %d in the memory of %s, unless another owner has a copy (%v); "+
		"put them again. To keep them, give an owner a disk with room for them, or stop it while "+
		"the master and another owner run",
		ErrPinsLost, pins, c.cfg.Name, cmp.Or(why, errors.New("they arrived during the stop")))
	c.cfg.Log.Error("closing the store's client", "reason", lost)
	return errors.Join(lost, err)
}
