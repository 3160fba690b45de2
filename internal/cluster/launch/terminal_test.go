package launch_test

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
)

func TestAPromptIsShownAndAnswered(t *testing.T) {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	defer w.Close()
	require.Nil(t, launch.ForegroundTerminal(r), "a pipe is no terminal")

	cfg, out := config(t, 1, "raw=(Pdb) ", "read", "raw=again ", "read")
	cfg.Terminal = r
	l := start(t, cfg)
	for _, prompt := range []string{"[0] (Pdb) ", "[0] again "} {
		out.await(t, prompt, 1)
		_, err = w.WriteString("c\n")
		require.NoError(t, err)
	}
	require.NoError(t, l.Wait())
	require.Equal(t, "[0] (Pdb) got \"c\\n\"\n[0] again got \"c\\n\"\n", out.String())
}
