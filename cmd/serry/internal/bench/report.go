package bench

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/bytesize"
)

// speeds returns a row for each library and case.
func (x *comparison) speeds() speeds {
	rows := speeds{}
	for _, m := range x.all {
		s := speed(m.c, m.rounds)
		s.Who = m.who
		rows = append(rows, s)
	}
	return rows
}

// find returns a library's row for a case, or the zero value.
func (rows speeds) find(who string, c Case) Speed {
	if i := slices.IndexFunc(rows, func(s Speed) bool { return s.Who == who && s.Case == c }); i >= 0 {
		return rows[i]
	}
	return Speed{}
}

// MarshalJSON writes the rows.
func (x *comparison) MarshalJSON() ([]byte, error) { return json.Marshal(x.speeds()) }

// record is the JSON of a run of Peers, from which all tables and plots are made.
type record struct {
	Result
	Args PeersConfig `json:"args"`
	Rows speeds      `json:"rows"`
}

// opSheet has the medians and ratios of one operation, for one number of ranks and kind of link.
type opSheet struct {
	sheet
	op, link string
	ranks    int
}

const sheetKey = "Times are medians; those in brackets reuse the same buffers in every call. Ratios are serry's time divided by the " +
	"named peer's in the same round: the median of the rounds, then their range."

func (s *opSheet) title() string { return fmt.Sprintf("%s, %d ranks, %s", s.op, s.ranks, s.link) }

// sheets returns a table for each operation, number of ranks and link, in the order in which the cases were run.
func (x *record) sheets() (all []*opSheet) {
	done := map[Case]bool{}
	for _, m := range x.Rows {
		c := m.Case
		if done[c] || c.Op == opMemcpy || c.DType != "f32" {
			continue
		}
		done[c] = true
		i := slices.IndexFunc(all, func(s *opSheet) bool { return s.op == c.Op && s.link == c.Link && s.ranks == c.Ranks })
		if i < 0 {
			s := &opSheet{*newSheet("size"), c.Op, c.Link, c.Ranks}
			for _, who := range x.Args.Who {
				s.head = append(s.head, peerText(who))
			}
			s.head = append(s.head, "memcpy", "ratio, Go", "ratio, C", "ratio, Alloc", "ratio, no CRC")
			i, all = len(all), append(all, s)
		}
		all[i].lines = append(all[i].lines, x.line(c))
	}
	return all
}

// label returns the label of a case's row in the table of its operation.
func (c Case) label() string {
	if c.InPlace && c.Op != opBroadcast && c.Op != opSend {
		return bytesize.Text(c.Bytes) + ", in place"
	}
	return bytesize.Text(c.Bytes)
}

func (x *record) line(c Case) []string {
	line := []string{c.label()}
	for _, who := range x.Args.Who {
		s := x.Rows.find(who, c)
		line = append(line, optional(s.Who != "", "%s", microText(s.P50))+optional(s.SameP50 > 0, " [%s]", microText(s.SameP50)))
	}
	copied := x.Rows.memcpy(c)
	line = append(line, optional(copied > 0, "%s", short(copied)))
	got := map[string][]string{}
	for _, r := range x.Ratios {
		if r.Case != c {
			continue
		}
		got[r.Who] = append(got[r.Who], r.text())
	}
	for _, who := range ours {
		line = append(line, strings.Join(got[who], "; "))
	}
	return line
}

// text formats a ratio with its range and its peer. The ratio of the means is added if slow outliers make it much worse.
func (r Ratio) text() string {
	s := fmt.Sprintf("%.2f (%.2f to %.2f) of %s", r.P50, r.Low, r.High, peerText(r.Of))
	if r.Mean > 1.25*r.P50 {
		s += fmt.Sprintf(", mean %.2f", r.Mean)
	}
	if r.P50 > 1 && r.InARow > 0 {
		s += fmt.Sprintf(", back to back %.2f", r.InARow)
	}
	return s
}

func (x *comparison) print(w io.Writer) {
	ratios := x.ratios()
	rec := &record{Result{Ratios: ratios}, PeersConfig{Who: x.who}, x.speeds()}
	for _, s := range rec.sheets() {
		fmt.Fprintf(w, "\n%s\n", s.title())
		s.print(w)
	}
	fmt.Fprintf(w, "\n%s\n", sheetKey)
	for _, l := range bf16Ratios(ratios) {
		fmt.Fprintln(w, l)
	}
}

// bf16Ratios describes the ratios of bf16 to f32, which appear in no table.
func bf16Ratios(ratios []Ratio) (lines []string) {
	for _, r := range ratios {
		if r.Of == ofF32 {
			lines = append(lines, fmt.Sprintf("all_reduce in bf16, %d ranks, as many elements as %s of f32: %s", r.Ranks, bytesize.Text(r.asF32().Bytes), r.text()))
		}
	}
	return lines
}
