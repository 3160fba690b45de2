package owner

import (
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/transport/region"
)

// populate commits pages without changing them.
func populate(b []byte) error {
	region.Commit(b)
	return unix.Madvise(b, unix.MADV_POPULATE_WRITE)
}
