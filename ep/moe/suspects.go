package moe

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/pg"
)

// A batch whose rows crash or hang the experts would take one replica after the other. So each batch counts the
// losses since its last completed step. At the second, it fails if no other batch was left after either. Otherwise it
// is a suspect, and gets a step of its own. Being the last one left is not enough, because a bad batch may have
// killed its own sender.
const suspectAfter = 2

var errKillsRanks = errors.New("its rows seem to crash or hang the experts")

// countLoss follows an attempt that has failed on all ranks. It reports whether any rank now has a suspect.
//
// Its collective also waits for all ranks that are dying, so those of one step count as one loss.
func (r *rank) countLoss(layer int, steps []step) (suspects bool, err error) {
	var own []*lane
	sums := []int64{0, 0} // the batches of the failed steps, and those that a loss makes suspects
	for _, s := range steps {
		if s.due && s.lane != nil && len(s.lane.in.X.Data) > 0 {
			own = append(own, s.lane)
			sums[0]++
			sums[1] += int64(min((s.lane.losses+1)/suspectAfter, 1))
		}
	}
	before := r.active
	result, err := r.reduce(sums, pg.Sum)
	r.active = result.Active
	if err != nil || r.active == before {
		return false, err
	}
	for _, l := range own {
		l.losses++
		wasAlone := l.onlyOneLeft || l.losses > suspectAfter
		l.onlyOneLeft = sums[0] == 1
		if wasAlone && l.onlyOneLeft {
			err := fmt.Errorf("moe: layer %d: ranks were lost in %d steps in a row with this batch: %w", layer, l.losses, errKillsRanks)
			r.log.Warn("failing a batch", "error", err)
			l.answer(err)
		}
	}
	return sums[1] > 0, nil
}
