package proxy

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// Besides the body as it was read, these allocations are a parsed copy, the tokens with their keys, and the copy for the instance.
func TestRequestTakesLittleMemoryWhateverItsShape(t *testing.T) {
	const size = 2 << 20
	many := func(item string) string { return "[" + strings.Repeat(item+",", size/(len(item)+1)) + item + "]" }
	r := start(t, nil, policy.Plain)
	for name, body := range map[string]string{
		"text":         `{"messages":[{"content":"` + strings.Repeat("x", size) + `"}]}`,
		"media":        `{"messages":[{"content":` + many(`{"file":1}`) + `}]}`,
		"nested media": `{"messages":` + many(`{"content":[{"output":[{"image":1}]}]}`) + `}`,
		"messages":     `{"messages":` + many(`{}`) + `}`,
		"stop strings": `{"messages":[],"stop":` + many(`"a"`) + `}`,
		"tools":        `{"messages":[],"tools":` + many(`{}`) + `}`,
	} {
		var before, after runtime.MemStats
		bytes := []byte(body)
		runtime.ReadMemStats(&before)
		request, f := parseRequest(bytes, chatAPI)
		require.Nil(t, f)
		(&call{intake: intake{proxy: r.proxy, http: &http.Request{}, api: chatAPI, request: request}}).describe(t.Context())
		_, change := resume.NewPrompted(request.get, true)
		request.with(change).encode(nil, "")
		runtime.ReadMemStats(&after)
		require.Less(t, float64(after.TotalAlloc-before.TotalAlloc)/size, 5.0, name)
	}
}

func TestUploadsLeaveMemoryForRunningStreams(t *testing.T) {
	r := startFleet(t, 1, func(c *Config) { c.MaxBody, c.MaxBuffered, c.ClientTimeout = 1<<18, 1<<20, patience })
	s := r.stream(7, `,"logprobs":1`)
	for size := 1 << 18; size >= 64; size /= 2 {
		for range 4 {
			c, err := net.Dial("tcp", strings.TrimPrefix(r.plain, "http://"))
			require.NoError(t, err)
			defer c.Close()
			fmt.Fprintf(c, "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", size, strings.Repeat(" ", size-1))
		}
	}
	large := `{"prompt":"` + strings.Repeat("x", 1<<17) + `"}`
	r.until(func() bool {
		response, err := r.open(t.Context(), "POST", "/v1/completions", large)
		return err != nil || response.Body.Close() == nil && response.StatusCode == http.StatusServiceUnavailable
	})
	require.True(t, r.proxy.buffered.TryAcquire(1<<17), "bodies never take the last quarter")
	r.proxy.buffered.Release(1 << 17)
	r.enable(r.steppers[0])
	require.Equal(t, said("a", 0, 7), s.rest())
}

func TestStreamWaitsForMemoryBeforeNewRequests(t *testing.T) {
	r := startFleet(t, 1, func(c *Config) { c.MaxBody, c.MaxBuffered = 1<<18, 1<<20 })
	r.steppers[0].allowed.Store(0)
	response, err := r.open(t.Context(), "POST", "/v1/completions", `{"stream":true,"max_tokens":1,"logprobs":20000}`)
	require.NoError(t, err)
	defer response.Body.Close()
	other := allowance{pool: r.proxy.buffered}
	for other.take(1024) {
	}
	other.giveBack(1024)
	r.enable(r.steppers[0])
	r.until(func() bool { // the pool has room for this, but not for the stream's event
		taken := other.take(1)
		if taken {
			other.giveBack(1)
			time.Sleep(time.Millisecond)
		}
		return !taken
	})
	other.release()
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Contains(t, string(text), "[DONE]")
}

func TestLargestRecordIsDropped(t *testing.T) {
	r := startFleet(t, 2, func(c *Config) { c.MaxBody, c.MaxBuffered = 1<<18, 1<<19 })
	large := r.stream(10, `,"logprobs":45000`)
	require.Contains(t, r.get("/metrics").Raw, "dropped_records_total 0\n")
	var small []*reader
	for range 12 {
		small = append(small, r.stream(10, ""))
	}
	require.Contains(t, r.get("/metrics").Raw, "dropped_records_total 1\n")
	require.Less(t, r.proxy.records.bytes(), int64(100_000))
	r.enable(r.steppers[1])
	r.kill(r.steppers[0])
	for _, s := range small {
		require.Equal(t, said("a", 0, 10), s.rest())
	}
	require.Equal(t, said("a", 0, 5)+notContinuableCode, large.rest())
}
