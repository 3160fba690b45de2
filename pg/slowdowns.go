package pg

import (
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
)

// judgeAfter lets the reports of one period arrive before they are compared.
const judgeAfter = time.Second

// sendReport tells the lowest member how this process spends its time. No single rank can tell a slow rank
// from a slow port. It runs on the event loop, every few seconds while the process waits or computes.
func (w *World) sendReport() {
	v := w.views.current()
	if v == nil || w.proc.overErr() != nil || len(v.Members) < 2 {
		return
	}
	f := device.Frame{Payload: w.proc.obs.card.Report(nil, v.Size)}
	f.Kind, f.Group = wire.KindReport, worldID
	f.Length, f.Total = uint32(len(f.Payload)), uint64(len(f.Payload))
	if lowest := v.Members[0].ID; lowest == w.proc.id() {
		w.takeReport(lowest.Slot, f.Payload)
	} else if p := w.peers.get(lowest); p != nil {
		_ = p.Send(&f) // the next report makes up for a lost one
	}
}

// takeReport runs on the event loop of the lowest member.
func (w *World) takeReport(rank int, report []byte) {
	v := w.views.current()
	if v == nil {
		return
	}
	members, slowdowns := v.Members, &w.proc.obs.slowdowns
	i := slices.IndexFunc(members, func(m fault.Member) bool { return m.Slot == rank })
	if i < 0 {
		return
	}
	now := w.proc.ground.Now()
	due := slowdowns.Take(members[i].ID, report, now)
	if due {
		time.AfterFunc(judgeAfter, func() {
			defer w.proc.guard()
			if w.proc.overErr() == nil {
				slowdowns.Judge(members, now, w.proc.log)
			}
		})
	}
}
