package probe

import (
	"encoding/binary"
	"io"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/observe/status"
)

// quorumAt is the offset in mesh.Shown of a wait for a quorum. Its fields are the start on the process's clock, or 0 for no wait (8 bytes),
// the time limit (8 bytes), and the unreachable ranks (a slots.Set).
const (
	quorumAt    = (sharesAt + sharesBytes + 7) &^ 7
	quorumBytes = 16 + slots.Max/8
)

// Quorum publishes that the process has waited for a quorum since a time on its clock. A time of 0 ends the wait. Calls must not overlap.
func (s *Show) Quorum(since, limit time.Duration, unreachable slots.Set) {
	if since != 0 {
		host.Word64(s.mem, quorumAt+8).Store(uint64(limit))
		for i, word := range unreachable {
			host.Word64(s.mem, quorumAt+16+8*i).Store(word)
		}
	}
	host.Word64(s.mem, quorumAt).Store(uint64(since))
}

// readQuorum returns the wait, or nil if there is none. now is on the process's clock.
func readQuorum(r io.ReaderAt, now time.Duration) *status.QuorumWait {
	le := binary.LittleEndian
	var b [quorumBytes]byte
	if _, err := r.ReadAt(b[:], quorumAt); err != nil || le.Uint64(b[:]) == 0 {
		return nil
	}
	var unreachable slots.Set
	for i := range unreachable {
		unreachable[i] = le.Uint64(b[16+8*i:])
	}
	waited, limit := max(0, now-time.Duration(le.Uint64(b[:]))), time.Duration(le.Uint64(b[8:]))
	return &status.QuorumWait{Seconds: waited.Round(time.Millisecond).Seconds(), Limit: limit.Seconds(), Unreachable: unreachable.Slots()}
}
