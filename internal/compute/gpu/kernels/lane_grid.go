package kernels

// The sizes of a lane's blocks and units of work. They mirror lane_memory.cuh and lane_rows.cuh.
const (
	laneThreads = 512
	warpThreads = 32
	warpBytes   = 512
	pieceBytes  = 2048
)

// A small step gives a block fewer units than it has warps, so that it spreads over more multiprocessors.
const (
	unitsOfASender   = 8
	unitsOfAReceiver = 2
)

func piecesOf(n, piece uint32) uint32 { return (n + piece - 1) / piece }

// layOut chooses the grid of a phase. The leader and the receivers may wait for a peer, so they get at most half of the
// multiprocessors, with one block for each. Senders never wait, and get as many blocks as can be resident beside them.
func (p *laneParams) layOut(phase Phase, processors uint32) {
	row := 2 * p.Hidden
	own, arriving := p.Tokens*piecesOf(row, warpBytes), p.Tokens+(p.Ranks-1)*p.MaxTokens
	var sending, receiving uint32
	if phase.Dispatches() {
		if p.FP8 != NoFP8 {
			row = p.Hidden
		}
		sending = p.Ranks*(p.LocalExperts+1) + piecesOf(p.Tokens*p.TopK, warpThreads) + own
		receiving = 1 + piecesOf(p.LocalExperts, warpThreads) + arriving*piecesOf(row, pieceBytes)
	} else {
		if phase == WholeCombine && !p.sumsOverlapResults() {
			p.inPlace, arriving = 1, arriving-p.Tokens
		}
		sending = p.Tokens + arriving*p.TopK*piecesOf(row, pieceBytes)
		receiving = piecesOf(p.Tokens, warpThreads) + own
	}
	if phase != Dispatch && phase != Combine {
		p.receivers = min(max(piecesOf(receiving, unitsOfAReceiver), 1), processors/2-1)
	}
	if phase != Receive && phase != Sum {
		p.senders = min(max(piecesOf(sending, unitsOfASender), 1), 2*processors-p.receivers-1)
	}
}

// sumsOverlapResults reports whether a combine's output shares memory with its input.
func (s *Step) sumsOverlapResults() bool {
	row := 2 * uint64(s.Hidden)
	results := uint64(s.LocalExperts) * uint64(s.Ranks) * uint64(s.MaxTokens) * row
	return s.Out < s.X+results && s.X < s.Out+uint64(s.Tokens)*row
}
