package region

import (
	"slices"
	"testing"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/host"
)

func TestWritersCommitHugePagesInParallel(t *testing.T) {
	const page = host.HugePage
	memory := make([]byte, 16*page)
	runs, proceed, done := make(chan [2]int), make(chan struct{}), make(chan struct{})
	h := newHugePages(memory, func(b []byte) bool {
		first := int(cma.Addr(b)-cma.Addr(memory)) / page
		runs <- [2]int{first, first + len(b)/page}
		<-proceed
		return true
	})
	var got [][2]int
	for range 2 { // both need page 0, and may commit up to page 5
		go func() {
			h.commit(0, 1, 5*page)
			if h.state[0].Load() != committed {
				t.Error("commit has returned before its page was committed")
			}
			done <- struct{}{}
		}()
		got = append(got, <-runs)
	}
	close(proceed)
	<-done
	<-done
	h.commit(0, 6*page, 10*page) // a further request would block
	if want := [][2]int{{0, 4}, {4, 6}}; !slices.Equal(got, want) {
		t.Errorf("the runs are %v; want %v", got, want)
	}
}
