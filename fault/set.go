package fault

import "github.com/serry-project/serry/internal/base/slots"

// MaxSlots is the largest Capacity of a world.
const MaxSlots = slots.Max

// Set is a set of ranks. It is a value: an assignment copies it.
type Set = slots.Set

// SetOf returns the set of the given ranks.
func SetOf(s ...int) Set { return slots.Of(s...) }
