package region

import (
	"slices"
	"testing"

	"github.com/serry-project/serry/device/cma"
)

func TestWritersCommitHugePagesInParallel(t *testing.T) {
	const page = 2 << 20
	memory := make([]byte, 16*page)
	runs, proceed, done := make(chan [2]int), make(chan struct{}), make(chan struct{})
	h := newHugePages(memory, page, func(b []byte) bool {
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

// With base pages of 16 or 64 KiB, a huge page is larger than commitBytes.
func TestLargeHugePagesAreCommittedWholeAndSingly(t *testing.T) {
	const page = 32 << 20
	memory := make([]byte, 3*page)
	var got [][2]int
	h := newHugePages(memory, page, func(b []byte) bool {
		got = append(got, [2]int{int(cma.Addr(b) - cma.Addr(memory)), len(b)})
		return true
	})
	h.commit(page+1, 2*page+1, 0)
	if want := [][2]int{{page, page}, {2 * page, page}}; !slices.Equal(got, want) {
		t.Errorf("the requests are %v; want %v", got, want)
	}
}
