package mesh

import (
	"encoding/binary"
	"fmt"
	"io"

	"github.com/serry-project/serry/device/host"
)

// SegmentName is the name of a process's segment in its descriptors and mappings under /proc.
const SegmentName = "serry"

// Segment is a tool's view of another process's segment. Reading it needs no link, and works even if the process is stopped.
type Segment struct {
	PID          int // the owner's process ID, in its own PID namespace
	Nonce        Nonce
	StartTime    uint64 // the owner's start time, which tells it from a later process with the same PID (host.Ident)
	Dead         bool   // the process has died or closed its mesh
	Shown, Arena *io.SectionReader
}

// ReadSegment reads the header of a segment. The owner is not trusted, so the header is copied once and then validated.
func ReadSegment(r io.ReaderAt) (*Segment, error) {
	h := make([]byte, offIterations)
	if _, err := r.ReadAt(h, 0); err != nil {
		return nil, fmt.Errorf("mesh: segment: %w", err)
	}
	le := binary.LittleEndian
	if string(h[:8]) != segMagic {
		return nil, fmt.Errorf("mesh: a segment that starts with %q is not a serry segment", h[:8])
	}
	if v := le.Uint32(h[8:]); v != segVersion {
		return nil, fmt.Errorf("mesh: the segment has layout version %d, this is %d: use the same serry version as the ranks", v, segVersion)
	}
	size := le.Uint64(h[40:])
	part := func(at int) (*io.SectionReader, error) {
		off, n := le.Uint64(h[at:]), le.Uint64(h[at+8:])
		if size > 1<<47 || off > size || n > size-off {
			return nil, fmt.Errorf("mesh: a part of %d+%d lies outside of a segment of %d bytes", off, n, size)
		}
		return io.NewSectionReader(r, int64(off), int64(n)), nil
	}
	var death [4]byte // the segment's first death word
	if _, err := r.ReadAt(death[:], offDeath); err != nil {
		return nil, fmt.Errorf("mesh: segment: %w", err)
	}
	s := &Segment{Dead: host.OwnerDied(le.Uint32(death[:])), PID: int(le.Uint32(h[12:])), Nonce: Nonce(h[16:32]), StartTime: le.Uint64(h[32:])}
	var err error
	s.Arena, err = part(80)
	if err == nil {
		s.Shown, err = part(96)
	}
	return s, err
}
