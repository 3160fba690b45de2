package chaos

import (
	"slices"

	"github.com/serry-project/serry/pg"
)

// sumAt is the position of sumStep's operation within a step. The oracle has no operation there, so it does not check it.
const sumAt = stopAt - 1

// sumStep is the step of a rank with RankArgs.Sum: one all_reduce of the world, whose result the rank checks itself.
func (r *rank) sumStep(step int) error {
	if r.summed == nil {
		r.summed = make([]int64, r.Sum/8)
	}
	x := r.summed
	for i := range x {
		x[i] = int64(r.Rank+1) * int64(step+i)
	}
	o := &op{Program: &r.prog, Step: step, At: sumAt, Group: "W", Kind: "all_reduce"}
	r.issue(r.event(o))
	res, err := r.w.AllReduce(r.ctx, pg.I64(x), pg.I64(x), pg.Sum)
	if err == nil {
		factor := 0
		for _, rank := range res.Active.Slots() {
			factor += rank + 1
		}
		for i := range x {
			x[i] -= int64(factor) * int64(step+i)
		}
		if i := slices.IndexFunc(x, func(d int64) bool { return d != 0 }); i >= 0 {
			r.say("violation step %d: element %d of the sum is off by %d", step, i, x[i])
		}
		r.say("summed %d", step)
	}
	return r.note(o, res, err, nil)
}
