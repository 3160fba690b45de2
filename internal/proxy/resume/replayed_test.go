package resume

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"
)

func newReplayed(named bool) *Replayed {
	return NewReplayed(gjson.Parse(`{}`).Get, ReplayOptions{Named: named, Reserve: func(int) bool { return true }})
}

func TestChoicesMayBeReplayedInAnyOrder(t *testing.T) {
	s := newReplayed(false)
	feed(t, s, `{"id":"a","created":1,"choices":[{"index":0,"delta":{"tool_calls":[{"id":"x"}]}}],"usage":{"cached":7}}`)
	_, err := s.Continue(nil)
	require.NoError(t, err)
	require.Equal(t, `data: {"id":"a","created":1,"choices":[{"index":1,"text":"b"}]}`+"\n\n",
		feed(t, s, `{"id":"b","created":2,"choices":[{"index":1,"text":"b"}]}`))
	require.Empty(t, feed(t, s, `{"id":"b","created":2,"choices":[{"index":0,"delta":{"tool_calls":[{"id":"y"}]}}],"usage":{"cached":0}}`))
	require.Equal(t, `data: {"id":"a","choices":[{"index":0,"delta":{"tool_calls":[{"id":"x"},{"id":"z"}]}}]}`+"\n\n",
		feed(t, s, `{"id":"b","choices":[{"index":0,"delta":{"tool_calls":[{"id":"y"},{"id":"z"}]}}]}`))
}

func TestAnotherReleaseMayHaveOtherNullMembers(t *testing.T) {
	for event, want := range map[string]error{`{"a":[null,1],"new":null}`: nil, `{"a":[1]}`: differs, `{"a":null}`: differs} {
		s := newReplayed(false)
		feed(t, s, `{"old":null,"a":[null,1]}`)
		_, err := s.Continue(nil)
		require.NoError(t, err)
		_, err = s.Event(nil, []byte(event))
		require.Equal(t, want, err, event)
	}
}

func TestReplayMustRepeatEveryEvent(t *testing.T) {
	s := newReplayed(false)
	feed(t, s, `{"choices":[{"index":0,"text":"a"}]}`, `{"choices":[{"index":1,"text":"b"}]}`)
	_, err := s.Continue(nil)
	require.NoError(t, err)
	feed(t, s, `{"choices":[{"index":0,"text":"a"}]}`)
	out, err := s.Done(nil)
	require.Equal(t, differs, err)
	require.Empty(t, out)
}

func TestModelMayHaveAnotherNameOnlyIfItWasCompared(t *testing.T) {
	for _, compared := range []bool{false, true} {
		s := newReplayed(false)
		_, err := s.Comment(nil, []byte(`: serry state {}`))
		require.NoError(t, err)
		feed(t, s, `{"model":"/a","choices":[{"text":"a"}]}`)
		_, err = s.Continue(nil)
		require.NoError(t, err)
		if !compared {
			_, err = s.Event(nil, []byte(`{"model":"/b","choices":[{"text":"a"}]}`))
			require.Equal(t, differs, err)
			continue
		}
		s.ChecksState()
		require.Equal(t, `data: {"model":"/a","choices":[{"text":"b"}]}`+"\n\n",
			feed(t, s, `{"model":"/b","choices":[{"text":"a"}]}`, `{"model":"/b","choices":[{"text":"b"}]}`))
	}
}

func TestForgottenStreamStillDropsRepeatedEvents(t *testing.T) {
	s := newReplayed(false)
	feed(t, s, `{"id":"a","choices":[{"text":"1"}]}`, `{"id":"a","choices":[{"text":"2"}]}`)
	_, err := s.Continue(nil)
	require.NoError(t, err)
	feed(t, s, `{"id":"b","choices":[{"text":"1"}]}`)
	s.Forget()
	require.Equal(t, `data: {"id":"a","choices":[{"text":"3"}]}`+"\n\n", feed(t, s, `{"id":"b","choices":[{"text":"2"}]}`, `{"id":"b","choices":[{"text":"3"}]}`))
	require.Equal(t, noMemory, s.Obstacle())
}

// FuzzReplayed feeds lines, and then feeds them again as another instance would. An empty line is a further failure.
func FuzzReplayed(f *testing.F) {
	f.Add(false, `: serry chunk 1 {"tokens":[2]}`+"\n"+role+"\n\n"+again+"\n: keep-alive")
	f.Add(true, `{"type":"response.created","response":{"id":"r"}}`+"\n"+`{"type":"response.output_item.added","item":{"id":"i","call_id":null}}`)
	f.Add(false, `: serry state {"model":"m"}`+"\n"+`: serry chunk 1 {"tokens":[2]}`+"\n\n: serry obstacle no")
	f.Fuzz(func(t *testing.T, named bool, lines string) {
		s := newReplayed(named)
		pass := func() (out []byte, err error) {
			for line := range strings.SplitSeq(lines, "\n") {
				switch {
				case line == "":
					var change Change
					change, err = s.Continue(nil)
					require.True(t, json.Valid([]byte("{"+change.Add+"}")), change.Add)
				case line[0] == ':':
					_, err = s.Comment(nil, []byte(line))
				case line[0] == '{' && json.Valid([]byte(line)):
					out, err = s.Event(out, []byte(line))
				}
				if err != nil {
					break
				}
			}
			return out, err
		}
		out, err := pass()
		for line := range strings.SplitSeq(string(out), "\n") {
			require.True(t, line == "" || strings.HasPrefix(line, "event: ") || json.Valid([]byte(strings.TrimPrefix(line, "data: "))), line)
		}
		change, refused := s.Continue(nil)
		require.True(t, json.Valid([]byte("{"+change.Add+"}")), change.Add)
		if err == nil && refused == nil && !strings.Contains("\n"+lines+"\n", "\n\n") {
			out, _ = pass()
			require.Empty(t, string(out), "the client has all of these events")
		}
	})
}
