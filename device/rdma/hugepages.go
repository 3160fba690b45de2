package rdma

import (
	"slices"
	"syscall"

	"github.com/serry-project/serry/device/host"
)

// registerInHugePages registers a range that libibverbs may refuse because it ends within a huge page. Before Linux 5.12 the library
// keeps each registration from forked children with madvise, which fails for a part of such a page. It skips pages that another
// registration covers, so a cover of whole huge pages is made first, without remote access. The cover is nil if none was needed, and
// must be released last.
func registerInHugePages[R any](start, length uint64, exact func() (*R, error), local func(start, length uint64) *R, release func(*R)) (r, cover *R, err error) {
	r, err = exact()
	for _, page := range slices.Compact([]uint64{2 << 20, uint64(host.HugePageSize()), 1 << 30}) {
		if r != nil || err != syscall.EINVAL {
			break
		}
		from, to := start&^(page-1), (start+length+page-1)&^(page-1)
		if cover = local(from, to-from); cover == nil {
			continue
		}
		if r, err = exact(); r == nil {
			release(cover)
			cover = nil
		}
	}
	return r, cover, err
}
