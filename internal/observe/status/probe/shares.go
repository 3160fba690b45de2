package probe

import (
	"encoding/binary"
	"io"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/slots"
)

// Shares is the percentage of the recent time that a process has spent waiting: in total, and for each rank.
type Shares struct {
	All uint8
	For [slots.Max]uint8
}

// sharesAt is the offset in mesh.Shown of the time at which the shares expire (8 bytes), followed by the Shares.
const (
	sharesAt    = linksAt + slots.Max
	sharesBytes = 8 + 1 + slots.Max
)

// Shares publishes the shares, which are valid until a time on the process's clock. Calls must not overlap.
func (s *Show) Shares(x *Shares, until time.Duration) {
	s.mem[sharesAt+8] = x.All
	copy(s.mem[sharesAt+9:], x.For[:])
	host.Word64(s.mem, sharesAt).Store(uint64(until))
}

// readShares returns the shares as fractions, or nothing if they have expired at now, a time on the process's clock.
func readShares(r io.ReaderAt, now time.Duration) (all float64, byRank map[int]float64) {
	var b [sharesBytes]byte
	if _, err := r.ReadAt(b[:], sharesAt); err != nil || now > time.Duration(binary.LittleEndian.Uint64(b[:])) {
		return 0, nil
	}
	byRank = map[int]float64{}
	for rank, percent := range b[9:] {
		if percent > 0 {
			byRank[rank] = float64(percent) / 100
		}
	}
	return float64(b[8]) / 100, byRank
}
