package transfer_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/transfer"
)

// steps describes a program that reads a peer's region, and runs one more batch after a line of input.
type steps struct {
	Peer              string
	Op                transfer.Op
	Timeout, Patience time.Duration
}

func stepsProgram(args []string, out io.Writer) error {
	var s steps
	if err := json.Unmarshal([]byte(args[0]), &s); err != nil {
		return err
	}
	ctx := context.Background()
	e, err := transfer.Open(ctx, transfer.Config{})
	if err != nil {
		return err
	}
	defer e.Close()
	p, err := e.Connect(ctx, s.Peer)
	if err != nil {
		return err
	}
	regions, err := p.Regions(ctx)
	if err != nil {
		return err
	}
	key, local := regions[0].Key, random(99, int(regions[0].Size))
	o := transfer.BatchOptions{UnregisteredLocal: true}
	if err := p.Transfer(ctx, one(transfer.Read, key, make([]byte, 1)), o); err != nil {
		return err
	}
	fmt.Fprintln(out, "connected")
	_, _ = os.Stdin.Read(make([]byte, 1))
	o.Timeout = s.Timeout
	if s.Patience > 0 {
		err = engineport.Transfer(ctx, p, one(s.Op, key, local), engineport.Patience{Limit: s.Patience})
	} else {
		err = p.Transfer(ctx, one(s.Op, key, local), o)
	}
	fmt.Fprintf(out, "result timeout=%v landing=%v %v\n",
		errors.Is(err, transfer.ErrTimeout), errors.Is(err, transfer.ErrMayLand), err)
	return nil
}

// startSteps returns when the program has connected. The function runs its batch.
func startSteps(t *testing.T, s steps, host *harness.Host) (run func(meanwhile func()) string) {
	arg, err := json.Marshal(s)
	require.NoError(t, err)
	p := harness.Start(t, "initiator", "steps", []string{string(arg)}, host.In())
	_, err = p.Line("connected", limit)
	require.NoError(t, err)
	return func(meanwhile func()) string {
		require.NoError(t, p.Tell("go"))
		meanwhile()
		result, err := p.Line("result ", limit)
		require.NoError(t, err)
		return result
	}
}

func TestPausedAndCutOffTargetDiscardsAFailedWrite(t *testing.T) {
	t.Parallel()
	hosts := harness.Hosts(t, 2)
	target := spawn(t, spec{Size: 32 << 10, Listen: []string{"serry0"}}, hosts[0].In())
	run := startSteps(t, steps{Peer: target.addr, Op: transfer.Write, Timeout: 2 * time.Second}, hosts[1])
	before := target.ask("digest")
	target.stop()
	sent, err := hosts[1].Sent()
	require.NoError(t, err)
	result := run(func() {
		require.Eventually(t, func() bool {
			now, _ := hosts[1].Sent()
			return now > sent+8<<10
		}, limit, time.Millisecond)
		require.NoError(t, hosts[1].CutTo(hosts[0], true)) // the reset will be lost
	})
	require.Contains(t, result, "timeout=true landing=true")
	target.Signal(syscall.SIGCONT)
	time.Sleep(200 * time.Millisecond)
	require.Equal(t, before, target.ask("digest"))
}

// The batch takes more than twice as long as its patience.
func TestSlowPeerIsNotSilent(t *testing.T) {
	t.Parallel()
	for name, op := range map[string]transfer.Op{"read": transfer.Read, "write": transfer.Write} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			network, _ := rails(t)
			target := spawn(t, spec{Size: 768 << 10, Listen: []string{"serry0"}}, network.Hosts[0].In())
			run := startSteps(t, steps{Peer: target.addr, Op: op, Patience: 2 * time.Second}, network.Hosts[1])
			if err := network.Limit(1e6); err != nil {
				t.Skip(err)
			}
			require.Contains(t, run(func() {}), "<nil>")
		})
	}
}

func TestPatienceEndsWithSilence(t *testing.T) {
	transports(t, func(t *testing.T, _ string, s spec) {
		s.Size = 1 << 20
		target, e, local := spawn(t, s), open(t, transfer.Config{}), make([]byte, s.Size)
		p, key := connect(t, e, target.addr)
		write := one(transfer.Write, key, local)
		require.NoError(t, engineport.Transfer(t.Context(), p, write, engineport.Patience{Limit: limit}))
		target.stop()
		extensions := 2
		extend := func(context.Context, time.Duration) time.Duration {
			extensions--
			return time.Duration(extensions) * time.Millisecond
		}
		err := engineport.Transfer(t.Context(), p, write, engineport.Patience{Limit: 200 * time.Millisecond, Extend: extend})
		require.ErrorIs(t, err, transfer.ErrTimeout)
		require.ErrorContains(t, err, "without a byte")
		require.LessOrEqual(t, extensions, 0)
	})
}
