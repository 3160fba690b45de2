package views

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
)

// These processes run no operations. Each has one group, whose sequence number stays 0.

// Close implements agent.Host.
func (p *proc) Close(_ uint64, groups []uint64) (done []fault.GroupDone) {
	for _, g := range groups {
		d := fault.GroupDone{Group: g}
		for _, q := range p.w.procs {
			if q.me.Host == p.me.Host && q.me.Slot >= 0 && !q.dead {
				d.Done = append(d.Done, fault.Done{Slot: q.me.Slot})
			}
		}
		done = append(done, d)
	}
	return done
}

// Install implements agent.Host.
func (p *proc) Install(in fault.Install) { p.enter(in.View) }

func (p *proc) enter(v fault.View) { p.view, p.since, p.w.news = v, p.Now(), true }

func (p *proc) knows(q *proc) bool {
	for i := range p.view.Members {
		if p.view.Members[i].Nonce == q.me.Nonce {
			return true
		}
	}
	return false
}

// Hold implements agent.Host. The program reaches the Boundary after a fixed delay.
func (p *proc) Hold(count uint64, _ fault.Set) {
	if count == 0 {
		return
	}
	p.w.at(p.w.now+boundary, func() {
		p.do(func() {
			p.entered = count
			p.agent.Step(fault.Entered{Count: count})
			p.agent.Step(fault.Quiet{Count: count, Attach: []byte("step")})
		})
	})
}

// Entered implements agent.Host.
func (p *proc) Entered() uint64 { return p.entered }

// Over implements agent.Host.
func (p *proc) Over(err error) { p.over = err }

// The other methods of agent.Host have no effect on the cost of a view change.
func (p *proc) Reopen(uint64, []uint64)          {}
func (p *proc) Release()                         {}
func (p *proc) Left(bool)                        {}
func (p *proc) Waiting(uint64) fault.Waiting     { return fault.Waiting{} }
func (p *proc) Data(fault.ID, *device.Frame)     {}
func (p *proc) Idle(time.Duration) time.Duration { return 0 }
