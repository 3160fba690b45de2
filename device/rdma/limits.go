package rdma

import "errors"

// maxRequests is Limits.Requests of every domain.
const maxRequests = 1024

// memoryLimit returns Limits.MemoryBytes for a device whose largest registration has device bytes.
func memoryLimit(device int, cfg Config) int {
	if cfg.MemoryBytes > 0 {
		device = min(device, cfg.MemoryBytes)
	}
	return max(device, 1<<20)
}

// Errors for the misuse of a Conn.
var (
	errNotConnected = errors.New("the RDMA connection is not connected yet")
	errConnected    = errors.New("the RDMA connection is connected already")
	errEmptyChain   = errors.New("a chain of RDMA requests is empty")
)
