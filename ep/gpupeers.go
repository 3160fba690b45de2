package ep

import "github.com/serry-project/serry/ep/route"

// peerReads tracks which ranks read GPU memory in place, and which copy it. A receiver finds that out only by trying, and tells the
// senders with flagPacks. A sender that does not know yet offers all of its tokens, which is correct either way, but makes the copy longer.
type peerReads struct {
	allowed     bool        // SERRY_CUDA_PEER_KERNELS
	copied      int         // the number of dispatches in a row in which this rank has copied
	packReaders route.Ranks // the ranks whose last header had flagPacks
}

// noteDispatch records how this rank has read a dispatch.
func (p *peerReads) noteDispatch(inPlace bool) {
	if inPlace {
		p.copied = 0
	} else {
		p.copied++
	}
}

// wantsPacks reports whether this rank expects to copy. A single copy means nothing, because the first read of new memory is always one.
func (p *peerReads) wantsPacks() bool { return !p.allowed || p.copied > 1 }

// noteHeader records what rank r expects.
func (p *peerReads) noteHeader(r int, h *header) {
	if h.flags&flagPacks != 0 {
		p.packReaders.Add(r)
	} else {
		p.packReaders.Del(r)
	}
}

// onOneHost reports whether all of these ranks share memory with this one.
func (b *Buffer) onOneHost(ranks route.Ranks) bool {
	for r := ranks.Next(0); r >= 0; r = ranks.Next(r + 1) {
		if r != b.rank && !b.mem.dispatch.Local(r) {
			return false
		}
	}
	return true
}

// readsPeersInPlace reports whether this rank's kernels may try to read the GPU memory of these ranks.
func (b *Buffer) readsPeersInPlace(ranks route.Ranks) bool {
	return b.mem.peerReads.allowed && b.onOneHost(ranks)
}
