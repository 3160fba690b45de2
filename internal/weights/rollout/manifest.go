package rollout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// ErrMismatch means that a worker's tensors do not fit a version.
var ErrMismatch = errors.New("the tensors differ from the published ones")

// Manifest returns a layout with all tensors of a version, each as one whole slice, sorted by name. Building it needs the layouts of all
// trainer ranks, so workers keep it and serve it to each other. A tensor is tied to another only if every rank that has a part of it
// agrees.
func Manifest(ranks []*Layout) (*Layout, error) {
	var list []Slice
	index := map[string]int{}
	for _, l := range ranks {
		for _, s := range l.Slices {
			i, seen := index[s.Name]
			switch {
			case !seen:
				s.Box = NewBox(nil, s.Shape)
				index[s.Name], list = len(list), append(list, s)
			case !s.sameTensor(&list[i]):
				return nil, fmt.Errorf("%w: the trainer's ranks differ in the type or shape of %q", ErrMismatch, s.Name)
			case s.TiedTo != list[i].TiedTo:
				list[i].TiedTo = ""
			}
		}
	}
	slices.SortFunc(list, func(a, b Slice) int { return cmp.Compare(a.Name, b.Name) })
	return NewLayout(list)
}

// Fit checks that a manifest has the tensors of l, with the same types and shapes. If all is set, the manifest must have no other tensors.
// Fit returns a copy of l with the manifest's ties, so that a worker fetches tied slices only once.
func (l *Layout) Fit(manifest *Layout, number uint64, all bool) (*Layout, error) {
	list := slices.Clone(l.Slices)
	for i := range list {
		s := &list[i]
		have := manifest.byName[s.Name]
		if have == nil {
			return nil, fmt.Errorf("%w: version %d has no tensor %q", ErrMismatch, number, s.Name)
		}
		o := &manifest.Slices[have[0]]
		if !s.sameTensor(o) {
			return nil, fmt.Errorf("%w: %q is %s %v here, but %s %v in version %d", ErrMismatch, s.Name, s.Type, s.Shape, o.Type, o.Shape, number)
		}
		s.TiedTo = o.TiedTo
	}
	for i := range manifest.Slices {
		if name := manifest.Slices[i].Name; all && l.byName[name] == nil {
			return nil, fmt.Errorf("%w: version %d has a tensor %q, which this worker's first version lacked: make a new receiver", ErrMismatch, number, name)
		}
	}
	return NewLayout(list)
}
