package parallel

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

// counter uses plain memory, so the race detector sees a task that runs twice or a thread number that is shared.
type counter struct {
	runs      []int
	perThread [MaxThreads]int
}

func (c *counter) Do(task, thread int) {
	c.runs[task]++
	c.perThread[thread]++
}

func TestEveryTaskRunsOnceAndHelpersExit(t *testing.T) {
	defer goleak.VerifyNone(t)
	var team Team
	for round := range 2000 {
		c := &counter{runs: make([]int, round%300)}
		team.Run(round%5, len(c.runs), c)
		for task, runs := range c.runs {
			if runs != 1 {
				require.FailNowf(t, "wrong count", "round %d: task %d ran %d times", round, task, runs)
			}
		}
	}
}
