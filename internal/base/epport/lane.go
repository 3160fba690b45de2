package epport

import (
	"time"

	"github.com/serry-project/serry/internal/base/slots"
)

// Lane is a group of the membership protocol whose operations a GPU decides. Package pg calls the methods on its
// event loop, so they must not block or call CUDA. All ranks are world ranks.
type Lane interface {
	// Close stops decisions, and returns the last operation that may have been decided.
	Close() uint64
	// Reopen undoes Close.
	Reopen()
	// Install makes the operations after the cut go on with the active ranks, or fail if failure is not empty.
	Install(epoch, cut uint64, active slots.Set, failure string)
	// End is final, and may come from any goroutine. If err is nil, a rank has joined.
	End(err error)
	// Progress returns what the GPU is doing.
	Progress() LaneProgress
}

// LaneProgress says how far a Lane has come.
type LaneProgress struct {
	Arrived uint64        // the last operation that it has sealed
	Missing slots.Set     // the ranks that it has been waiting for there
	Timeout time.Duration // of that wait
}
