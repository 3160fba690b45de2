package rdma

import (
	"slices"
	"syscall"

	"github.com/serry-project/serry/device/host"
)

// registerInHugePages calls exact to register a range, and works around a refusal because the range starts or ends inside a huge page.
// Before Linux 5.12, libibverbs applies MADV_DONTFORK to each registration, which fails for part of a huge page. The library skips pages
// that another registration already covers. So after EINVAL this function calls local to register a cover of whole huge pages without
// remote access, and tries again. The cover is nil if none was needed, and must be released after r.
func registerInHugePages[R any](start, length uint64, exact func() (*R, error), local func(start, length uint64) *R, release func(*R)) (r, cover *R, err error) {
	r, err = exact()
	for _, page := range slices.Compact([]uint64{2 << 20, uint64(host.HugePageSize()), 1 << 30}) {
		if r != nil || err != syscall.EINVAL {
			break
		}
		from, to := start&^(page-1), (start+length+page-1)&^(page-1)
		cover = local(from, to-from)
		if cover == nil {
			continue
		}
		r, err = exact()
		if r == nil {
			release(cover)
			cover = nil
		}
	}
	return r, cover, err
}
