package lanes

import (
	"unsafe"

	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// maxSessions is enough for every set of ranks that includes this one, and a successor of each.
const maxSessions = kernels.LaneSeals

// pinned is a Buffer's host memory. It is allocated at once, because an allocation may wait for a gate.
type pinned struct {
	mailboxes [Count]kernels.Mailbox
	pages     [maxSessions]Pages
}

const pinnedBytes = int(unsafe.Sizeof(pinned{}))

func asPinned(b []byte) *pinned { return (*pinned)(unsafe.Pointer(&b[:pinnedBytes][0])) }

func addressOf[T kernels.Page | kernels.Mailbox](p *T) uint64 {
	return uint64(uintptr(unsafe.Pointer(p)))
}
