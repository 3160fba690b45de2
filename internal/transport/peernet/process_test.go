package peernet

import (
	"context"
	"fmt"
	"io"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/testing/harness"
)

var programs = map[string]harness.Program{
	"serve": func(_ []string, out io.Writer) error {
		c, err := childChannel()
		if err != nil {
			return err
		}
		fmt.Fprintln(out, "at", c.addr.TCP[0])
		_, err = io.Copy(io.Discard, os.Stdin)
		return err
	},
	"no descriptors": func(_ []string, out io.Writer) error {
		c, err := childChannel()
		if err != nil {
			return err
		}
		if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: 3, Max: 3}); err != nil {
			return err
		}
		_, err = c.Connect(context.Background(), c.addr.TCP[0])
		fmt.Fprintln(out, "connect", err)
		_, err = Open(context.Background(), Config{})
		fmt.Fprintln(out, "open", err)
		return nil
	},
}

func childChannel() (*Channel, error) {
	e, err := Open(context.Background(), Config{})
	if err != nil {
		return nil, err
	}
	c, err := e.OpenChannel(ChannelConfig{ID: testID, Keys: OneKey([]byte("key"))})
	if err == nil {
		c.Handle(methodEcho, echo)
	}
	return c, err
}

// A stopped process only makes calls late. A killed one is lost, without any call.
func TestStoppedAndKilled(t *testing.T) {
	t.Parallel()
	child := harness.Start(t, "child", "serve", nil)
	at, err := child.Line("at ", patience)
	require.NoError(t, err)
	p := connect(t, channel(t, listen(t, Config{}), ChannelConfig{}), at)
	child.Signal(syscall.SIGSTOP)
	require.Eventually(t, func() bool { return child.State() == "T" }, patience, time.Millisecond)
	require.Eventually(t, func() bool { // its other threads stop a little later
		_, err = p.Call(within(t, 2*moveAfter), methodEcho, nil)
		return err != nil
	}, patience, time.Millisecond)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.NoError(t, p.Err())
	child.Signal(syscall.SIGCONT)
	echoes(t, p)

	child.Signal(syscall.SIGKILL)
	await(t, p.Done())
	require.ErrorIs(t, p.Err(), device.ErrLost)
	require.ErrorContains(t, p.Err(), at)
}

func TestNoFreeDescriptors(t *testing.T) {
	child := harness.Start(t, "child", "no descriptors", nil)
	for _, step := range []string{"connect ", "open "} {
		line, err := child.Line(step, patience)
		require.NoError(t, err)
		require.Contains(t, line, "ulimit -n")
	}
}
