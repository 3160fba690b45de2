package owner

import (
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/transport/region"
)

// populate commits the pages of b without changing them. It may also commit some of the ahead bytes that follow b.
func populate(b []byte, ahead int) error {
	region.Commit(b, ahead)
	return unix.Madvise(b, unix.MADV_POPULATE_WRITE)
}
