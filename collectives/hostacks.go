package collectives

import (
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/wire"
)

const (
	// hostAckWords is the number of hosts for which one gateway can publish acknowledgements.
	hostAckWords = ops.MostHosts
	// hostAckPatience is for how many rounds a rank waits for the rest of its host, before it acknowledges by itself.
	hostAckPatience = 100
)

// A host's progress counts only in the epoch in which it was sent, so a word has both.
const progressBits = 48

func progressWord(epoch, done uint64) uint64 { return epoch<<progressBits | done }

func progressIn(w Word, epoch uint64) uint64 {
	x := w.Load()
	if uint16(x>>progressBits) != uint16(epoch) {
		return 0
	}
	return x & (1<<progressBits - 1)
}

// hostAcks acknowledges the operations that all members of this host have completed (see hosts.go). The first
// member whose timer finds new progress sends it, and records that in its area. The event loop owns the fields.
type hostAcks struct {
	*common
	told   uint64 // what this host had acknowledged in the last round
	waited int    // the rounds since that has changed
	unsent bool   // a link was full
}

// advance takes one round for a rank that has completed operation done. byHost reports whether the rank may leave its
// acknowledgement to its host, and sent whether the host has sent it.
func (a *hostAcks) advance(v *Version, done uint64) (byHost, sent bool) {
	if v.hosts == nil || !v.hosts.shares {
		return false, false
	}
	for _, h := range v.hosts.others {
		if !a.gateway.open(v, h) {
			return false, false
		}
	}
	least, told := done, progressIn(a.own.told, v.Epoch)
	for _, p := range v.locals {
		mate := a.areaOf(p)
		if mate == nil {
			return false, false
		}
		least, told = min(least, mate.done.Load()), max(told, progressIn(mate.told, v.Epoch))
	}
	if least > told || a.unsent {
		told = max(told, least)
		a.send(v, told)
	}
	if told != a.told {
		a.told, a.waited = told, 0
	}
	if told < done {
		a.waited++
	}
	return told >= done || a.waited <= hostAckPatience, told >= done && !a.unsent
}

func (a *hostAcks) send(v *Version, done uint64) {
	a.own.told.Store(progressWord(v.Epoch, done))
	a.unsent = false
	for _, h := range v.hosts.others {
		f := device.Frame{Header: wire.Header{Kind: wire.KindDone, Flags: flagHost, Version: v.Epoch, Seq: done}}
		if errors.Is(a.outbox.send(h.entrance, &f), device.ErrFull) {
			a.unsent = true
		}
	}
}

// receive publishes a host's acknowledgement. One of an older version is dropped, since the ranks acknowledge again
// in each version. It wakes nobody: a rank that needs it asks the senders (Tell).
func (a *hostAcks) receive(v *Version, rank int, f *device.Frame) {
	if via := v.hosts.gatewayFor(rank); via == nil || via.Rank != a.cfg.Rank || f.Version != v.Epoch {
		return
	}
	w := a.own.hostAck(a.mem, v.hosts.of[rank].place)
	w.Store(progressWord(v.Epoch, max(f.Seq, progressIn(w, v.Epoch))))
}

// read updates the progress of the remote members from the gateways. Any goroutine may call it.
func (a *hostAcks) read(v *Version) {
	if v.hosts == nil {
		return
	}
	for _, h := range v.hosts.others {
		if h.gateway == nil || a.areaOf(h.gateway) == nil {
			continue
		}
		if done := progressIn(a.areaOf(h.gateway).hostAck(a.mem, h.place), v.Epoch); done > h.acked.Load() {
			for _, p := range h.members {
				p.completed(done)
			}
			raise(&h.acked, done)
		}
	}
}
