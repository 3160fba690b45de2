package probe

import (
	"io"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
)

// linksAt is the offset in mesh.Shown of one byte for each rank: the index in transports of the link to it.
const linksAt = 64

var transports = [...]string{"", "shm", "tcp", "rdma"}

// Links shows the transport of large data to each member of the view. to returns "" for a process that has no link.
func (s *Show) Links(to func(nonce [16]byte) string) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range s.card.Members {
		m := &s.card.Members[i]
		s.mem[linksAt:cardHead][m.Slot] = byte(max(slices.Index(transports[:], to(m.Nonce)), 0))
	}
}

// readLinks returns the ranks of the members by the transport that reaches them.
func readLinks(r io.ReaderAt, members []Member) (links map[string][]int) {
	var codes [slots.Max]byte
	if _, err := r.ReadAt(codes[:], linksAt); err != nil {
		return nil
	}
	links = map[string][]int{}
	for _, m := range members {
		if code := int(codes[m.Slot]); 0 < code && code < len(transports) {
			links[transports[code]] = append(links[transports[code]], m.Slot)
		}
	}
	return links
}
