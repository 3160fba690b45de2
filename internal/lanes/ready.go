package lanes

import "context"

// everyRank is the mask of a dispatch without Step.Active. In Page.Lost, it makes a gate that waits long go out.
const everyRank = 1<<8 - 1

// Ready returns why a dispatch must not be queued, or nil. An eager dispatch forms its session here, so that all
// ranks can still fall back if they get Unsupported. A capture waits for no rank, and the mask that selects one
// of the Subsets is on the GPU, so those dispatches ask for their session when they run.
func (b *Buffer) Ready(ctx context.Context, captured bool) error {
	subsets, byMask := b.Router().(*Subsets)
	switch {
	case byMask && subsets.all.Refused():
		return *subsets.all.refusal.Load()
	case byMask || captured:
		return b.Err()
	}
	_, err := b.Session(ctx, everyRank)
	return err
}
