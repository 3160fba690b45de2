package epport

import (
	"time"

	"github.com/serry-project/serry/internal/base/slots"
)

// Lane is a group of the membership protocol whose operations a GPU decides. Package pg calls the methods on its
// event loop, so they must not block or call CUDA. All ranks are world ranks.
type Lane interface {
	// Install lets the GPU go on without the ranks that are not active, or fails the lane if failure is not empty.
	// The GPUs agree among themselves on the last operation of a lost rank, so there is no cut.
	Install(epoch uint64, active slots.Set, failure string)
	// Watch sets whether Progress follows every operation, which slows them. It takes effect when the GPU next reports.
	Watch(on bool)
	// End is final, and may come from any goroutine. If err is nil, a rank has joined.
	End(err error)
	// Progress returns what the GPU is doing.
	Progress() LaneProgress
}

// LaneProgress says how far a Lane has come.
type LaneProgress struct {
	Arrived uint64        // an operation that it has sealed: the last, if it is watched or a peer has waited for it
	Missing slots.Set     // the ranks that it has been waiting for there
	Timeout time.Duration // of that wait
}
