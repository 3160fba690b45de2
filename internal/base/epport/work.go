package epport

import "time"

// WorkMeter measures how long a process computes its experts. All Buffers of a world share one, so that the
// work on one of two overlapping steps does not count for the other. It is safe for concurrent use.
type WorkMeter interface {
	// Hold adds delta to the number of steps whose rows the program has, and whose combine has not begun.
	Hold(delta int)
	// Resume records that a call of a step returns to the program.
	Resume()
	// Computed counts the time since the last Resume for so many rows, apart from waits for other ranks.
	// busiest is the expert with the most rows, or -1, or OneSource.
	Computed(rows, busiest int)
	// Totals returns what Computed has counted.
	Totals() (rows int64, busy time.Duration)
	// ShowSpeed tells operators the speed, in percent, for which this rank is given rows.
	ShowSpeed(percent int)
}

// OneSource stands for the busiest expert of a step in which none stands out, and one rank has sent most rows.
const OneSource = -2
