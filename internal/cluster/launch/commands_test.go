package launch

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/rendezvous"
)

func TestWhenCommandsWarn(t *testing.T) {
	for name, c := range map[string]struct {
		commands []string // of the successive launchers of node 1
		named    bool
		warnings int
	}{
		"same command":    {[]string{"a", "a"}, false, 0},
		"another command": {[]string{"a", "b"}, false, 2},
		"changed once":    {[]string{"a", "b", "b"}, false, 2},
		"with a run id":   {[]string{"a", "b"}, true, 0},
	} {
		var out strings.Builder
		store, log := rendezvous.NewMem(), slog.New(slog.NewTextHandler(&out, nil))
		launcher := func(node int, command string) *commands {
			return newCommands(store, &Config{Nodes: 2, Node: node, Command: []string{command}, Log: log, named: c.named})
		}
		zero := launcher(0, "its own")
		for _, command := range c.commands {
			one := launcher(1, command)
			for _, l := range []*commands{one, zero, one, zero, one} {
				require.NoError(t, l.exchange(t.Context()))
			}
		}
		require.Equal(t, c.warnings, strings.Count(out.String(), "--run-id"), name)
	}
}
