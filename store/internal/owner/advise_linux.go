package owner

import (
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/transport/region"
)

// populate commits pages without changing them, and perhaps some in the ahead bytes that follow.
func populate(b []byte, ahead int) error {
	region.Commit(b, ahead)
	return unix.Madvise(b, unix.MADV_POPULATE_WRITE)
}
