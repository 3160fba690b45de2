package experts

import "time"

const (
	// progressBytes is more than a process that only waits reads or allocates.
	progressBytes = 16 << 20

	// A load may show no progress for so many timeouts, but at most for maxQuiet. One from the network into a GPU never shows any.
	quietTimeouts = 9
	maxQuiet      = 270 * time.Second
)

// LoadWatch tells a slow load from one that hangs. The program's function does not report its progress.
type LoadWatch struct {
	quiet      time.Duration
	progressAt time.Duration
	bytes      int64 // at that time
}

// NewLoadWatch begins to watch at a time, and at a count of the bytes that the process has loaded.
func NewLoadWatch(timeout, now time.Duration, bytes int64) LoadWatch {
	return LoadWatch{quiet: min(quietTimeouts*min(timeout, maxQuiet), maxQuiet), progressAt: now, bytes: bytes}
}

// Progresses reports whether the load has made progress recently enough.
func (w *LoadWatch) Progresses(now time.Duration, bytes int64) bool {
	if bytes-w.bytes >= progressBytes {
		w.progressAt, w.bytes = now, bytes
	}
	return now-w.progressAt < w.quiet
}
