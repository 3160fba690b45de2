package place

// A segment's share of its tier's new bytes is proportional to its size. These constants divide its size.
const (
	followLead = 4  // a prompt stays with its segment up to this lead
	startLead  = 32 // a new prompt prefers a segment below this lead
	headroom   = 50 // a new prompt leaves this much free for those that the segment has
)

// tolerance lets a lead shrink although a few segments of the tier take nothing.
const tolerance = 1.03

// Clock measures what a tier has been given, in multiples of its capacity.
type Clock float64

// Lead is a leaky bucket that holds what a segment has been given beyond its share. It is stored as the
// time at which it is empty, so a new segment has no lead and no arrears.
type Lead Clock

// Add records that a segment of the given size has got bytes, in a tier of the given capacity.
func (l *Lead) Add(now *Clock, bytes, size, capacity uint64) {
	*l = Lead(*now) + Lead(min(l.at(*now)+float64(bytes)/float64(max(size, 1)), 1))
	*now += Clock(tolerance * float64(bytes) / float64(max(capacity, 1)))
}

// at returns the lead as a fraction of the segment's size.
func (l Lead) at(now Clock) float64 { return max(float64(Clock(l)-now), 0) }
