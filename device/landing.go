package device

import (
	"bytes"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/wire"
)

// Landing lets a link receive payloads where their receiver wants them: the parts of one message (Offer), or single frames that are
// expected (Post). A link need not. The zero value is ready. Take and End may be called on nil. Claim, Hold and Release are for the link.
type Landing struct {
	mu    sync.Mutex
	whole []byte      // nil: it is not offered
	next  wire.Header // of the part that may land, as place leaves it
	part  []byte      // the payload that is on its way
	posts []post
}

// post is a posted receive.
type post struct {
	digest uint64
	dst    []byte
}

// Post says that the payload of the frame with that CallDigest and the length of dst belongs into dst. Until Withdraw or End, dst may
// be written at any time, also with bytes that then fail their checksum. The header has not passed its checksum either when it is
// matched, so a digest must be a hash of all that identifies the frame.
//
// A link looks at the Landing that was last set in a frame which it delivered.
func (l *Landing) Post(digest uint64, dst []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.posts = append(l.posts, post{digest, dst})
}

// Withdraw removes a posted receive whose frame has been delivered, in its place or not.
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

// place is h without what differs between the parts of a message, but for the offset, or is set on the way.
func place(h wire.Header) wire.Header {
	h.Length, h.Inc, h.LinkSeq, h.LinkAck = 0, 0, 0, 0
	return h
}

// Offer says, while Poll delivers f, that the part which follows f belongs into whole, which has f.Total bytes. Until End, what
// lies behind f there may be written at any time, also with bytes that then fail their checksum.
func (l *Landing) Offer(f *Frame, whole []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.whole, l.next, f.Landing = whole, place(f.Header), l
	l.next.Offset += uint64(f.Length)
}

// Take is the payload of f, valid until End or the end of its delivery. A frame that has landed has none in Payload: the memory
// may have been taken back while it was on its way from the link.
func (l *Landing) Take(f *Frame) (payload []byte) {
	if l == nil || f.Landing != l {
		return f.Payload
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	payload, l.part, f.Landing = l.part, nil, nil
	return payload
}

// End takes the memory back. A part that has begun to land goes on in a copy. It waits for no peer.
func (l *Landing) End() {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	clear(l.posts)
	l.whole, l.part, l.posts = nil, bytes.Clone(l.part), l.posts[:0]
}

// Claim says whether the payload of h, which need not have passed its checksum, lands here.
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

// Hold is the memory of the payload that was claimed. It stays there until Release.
func (l *Landing) Hold() []byte {
	l.mu.Lock()
	return l.part
}

// Release ends Hold.
func (l *Landing) Release() { l.mu.Unlock() }
