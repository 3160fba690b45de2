package bench

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/bytesize"
)

// matchup defines a table of ratios: each of ours is compared with the fastest of theirs.
type matchup struct {
	title, caption string
	ours, theirs   []string
}

var (
	againstMPI = matchup{
		"From Go and C, relative to MPI",
		"Each cell is serry's median time from Go / from C, divided by that of the fastest MPI. serry is slower where the ratio is bold.",
		[]string{teamGo, peerC}, mpis,
	}
	againstGloo = matchup{
		"From Python, relative to gloo",
		"Each cell is serry's median time divided by gloo's, both through torch.distributed. serry is slower where the ratio is bold.",
		[]string{peerPython}, []string{peerGloo},
	}
)

// relative returns the median time of who divided by the lowest median among theirs, or 0 if either was not measured.
func (rows speeds) relative(c Case, who string, theirs []string) float64 {
	var own, best float64
	for _, s := range rows {
		switch {
		case s.Case != c:
		case s.Who == who:
			own = s.P50
		case slices.Contains(theirs, s.Who) && (best == 0 || s.P50 < best):
			best = s.P50
		}
	}
	if best == 0 {
		return 0
	}
	return own / best
}

// overviewAxes returns the cases of the overview, without ranks and link, and the combinations of ranks and link. Each
// operation appears in the form that every library has.
func (rows speeds) overviewAxes() (cases, setups []Case) {
	for _, s := range rows {
		if s.Op != opMemcpy && s.DType == "f32" && (s.InPlace == inPlaceOf(s.Op) || s.Op == opSend || s.Op == opBarrier) {
			cases = appendNew(cases, Case{Op: s.Op, Bytes: s.Bytes, DType: s.DType, InPlace: s.InPlace})
			setups = appendNew(setups, Case{Ranks: s.Ranks, Link: s.Link})
		}
	}
	order := append(slices.Clone(collectiveOps), opSend)
	slices.SortStableFunc(cases, func(a, b Case) int {
		return cmp.Or(cmp.Compare(slices.Index(order, a.Op), slices.Index(order, b.Op)), cmp.Compare(a.Bytes, b.Bytes))
	})
	return cases, setups
}

func setupText(c Case) string { return fmt.Sprintf("%d ranks, %s", c.Ranks, c.Link) }

// overview has a row for each operation and size, and a column for each number of ranks and kind of link.
func (x *record) overview(m matchup) *sheet {
	cases, setups := x.Rows.overviewAxes()
	s := newSheet("operation", "size")
	for _, setup := range setups {
		s.head = append(s.head, setupText(setup))
	}
	for _, c := range cases {
		line, measured := []string{c.Op, bytesize.Text(c.Bytes)}, false
		for _, setup := range setups {
			c.Ranks, c.Link = setup.Ranks, setup.Link
			cell := ""
			if slices.ContainsFunc(m.ours, func(who string) bool { return x.Rows.relative(c, who, m.theirs) > 0 }) {
				measured = true
				for i, who := range m.ours {
					if i > 0 {
						cell += " / "
					}
					cell += ratioText(x.Rows.relative(c, who, m.theirs))
				}
			}
			line = append(line, cell)
		}
		if measured {
			s.lines = append(s.lines, line)
		}
	}
	return s
}

func ratioText(r float64) string {
	switch {
	case r == 0:
		return "-"
	case r < 0.1:
		return fmt.Sprintf("%.3f", r)
	case r < 1.005:
		return fmt.Sprintf("%.2f", r)
	}
	return fmt.Sprintf("**%.2f**", r)
}
