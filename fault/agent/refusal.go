package agent

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
)

// refuser is an optional interface of a Host. Refusal returns why this process takes no request for a rank now, or "".
type refuser interface{ Refusal(rank int) string }

// turnAway answers a joiner's request in place of the machine if the Host refuses it, and reports whether it has.
func (a *Agent) turnAway(p Peer, f *device.Frame) bool {
	host, ok := a.host.(refuser)
	if _, member := a.ids[p.Nonce()]; !ok || member || a.machine == nil || f.Kind != wire.KindControl {
		return false
	}
	msg, _ := fault.ParseMsg(f.Payload)
	request, ok := msg.(fault.Join)
	if !ok {
		return false
	}
	why := host.Refusal(request.Member.Slot)
	if why != "" {
		a.send(fault.Send{Nonce: fault.Nonce(p.Nonce()), Msg: fault.Refused{Reason: why}})
	}
	return why != ""
}
