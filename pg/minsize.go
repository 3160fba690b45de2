package pg

import (
	"fmt"

	"github.com/serry-project/serry/fault"
)

// errTooSmall ends a process whose world has shrunk below Config.MinSize.
var errTooSmall = fmt.Errorf("%w: the world is too small", ErrNoQuorum)

// endIfTooSmall ends this process's membership if a view has fewer members than Config.MinSize. It runs on the
// event loop before the groups get that view, so no operation starts in it.
func (p *process) endIfTooSmall(in *fault.Install) {
	n := len(in.View.Members)
	if n >= p.cfg.MinSize || len(in.Lost) == 0 {
		return
	}
	if p.life.isLeaving() || p.overErr() != nil {
		return
	}
	why := fmt.Sprintf("%d of %d ranks are left, and Config.MinSize (SERRY_MIN_SIZE) is %d",
		n, in.View.Size, p.cfg.MinSize)
	p.abort(why, fmt.Errorf("%w (rank %d, epoch %d): %s: %s", errTooSmall, p.rank, in.View.Epoch, why, in.Why))
}
