package recovery

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	healthy  = `"status":"healthy"`
	timedOut = `"status":"unhealthy","fault_info":"RuntimeError","mask":[0,0,0,0,0,0]`
	masksOne = `"status":"unhealthy","fault_info":"RuntimeError","mask":[0,0,1,1,0,0]`
	noMask   = `"status":"unhealthy","fault_info":"AcceleratorError"`
	told     = `"status":"unhealthy","fault_info":"FaultTolerancePause"`
)

// script shows statuses to a controller, two seconds apart.
type script struct {
	t   *testing.T
	c   *Controller
	now time.Time
}

func newScript(t *testing.T) *script {
	return &script{t, newModel(t, 1, 0).controller(), time.Unix(1, 0)}
}

// next returns the instruction, its removed ranks and its receivers. Ranks without a failed round have answered the question.
func (s *script) next(statuses ...string) string {
	const asked = `"last_ft_request_id":"serry/scale_down/a///0","ft_error":"Invalid removed_dp_ranks [] (dead_dp_ranks=[])"`
	var ranks []Rank
	for i, members := range statuses {
		status, ok := ParseStatus(fmt.Appendf(nil, `{"engines":[{"id":%d,%s,%s}]}`, i, members, asked))
		require.True(s.t, ok)
		ranks = append(ranks, Rank{Status: status})
	}
	s.now = s.now.Add(2 * time.Second)
	if step := s.c.Next(s.now, ranks); step != nil {
		return fmt.Sprint(step.Kind, step.Removed, step.To)
	}
	return ""
}

func failedRetry(status string, round int, text string) string {
	return fmt.Sprintf(`%s,"last_ft_request_id":"serry/retry/%d///0","ft_error":%q`, status, round, text)
}

func TestRankThatCannotReadItsMaskIsRemoved(t *testing.T) {
	require.Equal(t, "scale_down[0] [1]", newScript(t).next(noMask, timedOut, told))
	require.Equal(t, "retry[] [0]", newScript(t).next(noMask, noMask, timedOut))
	require.Equal(t, "retry[] [0]", newScript(t).next(told, timedOut, told))
	require.Equal(t, "retry[] [0]", newScript(t).next(noMask, told, told), "no rank has shown that masks can be read")
}

func TestRankThatFailsRetriesIsRemoved(t *testing.T) {
	for others, want := range map[string]string{
		"wait timeout after 30000ms": "scale_down[1] [0]", "[FT] Recovery vote failed": "scale_down[1] [0]", "CUDA error": "retry[] [0]",
	} {
		s := newScript(t)
		round := func(n int) string {
			return s.next(failedRetry(timedOut, n, others), failedRetry(timedOut, n, "CUDA error"), failedRetry(told, n, others))
		}
		require.Equal(t, []string{"retry[] [0]", "retry[] [0]", want}, []string{round(1), round(1), round(2)})
	}
}

func TestRankThatKeepsFaultingIsRemoved(t *testing.T) {
	for name, c := range map[string]struct {
		first   func(round int) []string
		between time.Duration
		want    string
	}{
		"masked":     {func(int) []string { return []string{masksOne, timedOut, masksOne} }, 0, "scale_down[1] [0]"},
		"first":      {func(int) []string { return []string{healthy, timedOut, healthy} }, 0, "scale_down[1] [0]"},
		"rarely":     {func(int) []string { return []string{masksOne, timedOut, masksOne} }, cureTime, "retry[] [0]"},
		"all":        {func(int) []string { return []string{timedOut, timedOut, timedOut} }, 0, "retry[] [0]"},
		"take turns": {func(n int) []string { return []string{healthy, timedOut, healthy, healthy}[n%2:][:3] }, 0, "retry[] [0]"},
	} {
		s := newScript(t)
		var got []string
		for round := range maxRetries + 1 {
			s.next(c.first(round)...)
			got = append(got, s.next(timedOut, timedOut, timedOut))
			s.next(healthy, healthy, healthy)
			s.now = s.now.Add(c.between)
		}
		require.Equal(t, []string{"retry[] [0]", "retry[] [0]", "retry[] [0]", c.want}, got, name)
	}
}

func TestFirstRankToNoticeADeathStays(t *testing.T) {
	s := newScript(t)
	for range maxRetries {
		s.next(healthy, timedOut, healthy)
		s.next(healthy, healthy, healthy)
	}
	require.Equal(t, "scale_down[0] [1]", s.next(`"status":"dead"`, timedOut, told))
}
