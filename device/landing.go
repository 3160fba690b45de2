package device

import (
	"bytes"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/wire"
)

// Landing lets a link receive payloads directly into the receiver's memory, which saves a copy. Such a payload is said to land. Offer gives
// the destination for the remaining parts of a message, and Post for a single expected frame. A link may ignore a Landing. Claim, Hold and
// Release are for the link to call.
//
// The zero value is ready to use. Take and End may be called on nil.
type Landing struct {
	mu    sync.Mutex
	whole []byte      // the buffer of the offered message, or nil
	next  wire.Header // the header expected for the next part, normalized by place
	part  []byte      // the destination of the payload that is being received
	posts []post
}

// post is a posted receive.
type post struct {
	digest uint64
	dst    []byte
}

// Post posts a receive: the payload of the frame with this CallDigest and the length of dst may be received into dst. Until Withdraw or
// End, dst may be written at any time, even with bytes that then fail their checksum. The header is also matched before its checksum is
// verified, so the digest must be a hash of everything that identifies the frame.
//
// A link uses the Landing that the receiver has most recently set in a delivered frame.
func (l *Landing) Post(digest uint64, dst []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.posts = append(l.posts, post{digest, dst})
}

// Withdraw removes a posted receive after its frame has been delivered, whether or not the payload landed.
func (l *Landing) Withdraw(digest uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.posts = slices.DeleteFunc(l.posts, func(p post) bool { return p.digest == digest })
}

// Posted reports whether any receive is posted.
func (l *Landing) Posted() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.posts) > 0
}

// place clears the fields of h that do not identify a part's position in a message: its length, and the fields that are filled in during
// sending.
func place(h wire.Header) wire.Header {
	h.Length, h.Inc, h.LinkSeq, h.LinkAck = 0, 0, 0, 0
	return h
}

// Offer is called while Poll delivers f, a part of a message. It lets the link receive the next part into whole, which has f.Total bytes.
// Until End, the bytes of whole after f's range may be written at any time, even with bytes that then fail their checksum.
func (l *Landing) Offer(f *Frame, whole []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.whole, l.next, f.Landing = whole, place(f.Header), l
	l.next.Offset += uint64(f.Length)
}

// Take returns the payload of f, which is valid until End or until the delivery of f ends. A frame that has landed has a nil Payload,
// because End may take the memory back before the frame reaches the receiver.
func (l *Landing) Take(f *Frame) (payload []byte) {
	if l == nil || f.Landing != l {
		return f.Payload
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	payload, l.part, f.Landing = l.part, nil, nil
	return payload
}

// End takes the memory back from the link. If a payload has begun to land, it is completed in a copy. End waits for no peer.
func (l *Landing) End() {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	clear(l.posts)
	l.whole, l.part, l.posts = nil, bytes.Clone(l.part), l.posts[:0]
}

// Claim reports whether this Landing has a destination for the payload of h, and if so selects it for Hold. h need not have passed its
// checksum.
func (l *Landing) Claim(h *wire.Header) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range l.posts {
		if p.digest == h.CallDigest && len(p.dst) == int(h.Length) {
			l.part = p.dst
			return true
		}
	}
	end := h.Offset + uint64(h.Length)
	if place(*h) != l.next || end > uint64(len(l.whole)) {
		return false
	}
	l.part = l.whole[h.Offset:end:end]
	return true
}

// Hold locks the Landing and returns the destination of the claimed payload. End cannot take that memory back before Release.
func (l *Landing) Hold() []byte {
	l.mu.Lock()
	return l.part
}

// Release releases the lock that Hold took.
func (l *Landing) Release() { l.mu.Unlock() }
