package launch_test

import (
	"bytes"
	"encoding/json"
	"io"
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
)

func TestJSONLines(t *testing.T) {
	var buf bytes.Buffer
	cfg, _ := config(t, 1, "kill=@0!")
	cfg.MaxRestarts, cfg.RunID = 1, "x"
	cfg.OnEvent = launch.JSONLines(&buf, slog.New(slog.DiscardHandler))
	l := start(t, cfg)
	require.NoError(t, l.Wait())
	var kinds []string
	dec := json.NewDecoder(&buf)
	for {
		var e map[string]any
		if err := dec.Decode(&e); err == io.EOF {
			break
		} else {
			require.NoError(t, err)
		}
		kinds = append(kinds, e["event"].(string))
		if e["event"] == "restarting" {
			require.Equal(t, "SIGKILL", e["signal"])
			require.InDelta(t, 0.001, e["delay_s"], 1e-9)
		}
	}
	require.Equal(t, []string{"started", "exited", "restarting", "started", "exited", "finished"}, kinds)

	out := newBuffer()
	on := launch.JSONLines(fullWriter{}, slog.New(slog.NewTextHandler(out, nil)))
	on(launch.Event{})
	on(launch.Event{})
	require.Equal(t, 1, strings.Count(out.String(), "later events are dropped"))
}
