package transfer_test

import (
	"bufio"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/transfer"
)

const limit = time.Minute

func TestMain(m *testing.M) {
	harness.Main(m, map[string]harness.Program{"engine": engineProgram, "rank": rankProgram, "steps": stepsProgram})
}

func random(seed byte, n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(b)
	return b
}

func digest(b []byte) string { return fmt.Sprintf("%x", sha256.Sum256(onHost(b))) }

// spec describes an engine in a process of its own, with one listed region of random bytes.
type spec struct {
	Name, Metadata, Links string
	Devices               string
	Listen                []string
	Size                  int
	Seed                  byte
	ForbidCMA             bool
	GPU                   bool   // the region is on GPU 0
	Sysfs                 string // the folder with its /sys
	Env                   map[string]string
}

// engineProgram answers each line "TAG COMMAND [ARGUMENT]" of its input with a line "TAG ANSWER".
func engineProgram(args []string, out io.Writer) error {
	var s spec
	if err := json.Unmarshal([]byte(args[0]), &s); err != nil {
		return err
	}
	for name, value := range s.Env {
		os.Setenv(name, value)
	}
	if s.Sysfs != "" {
		sysfs.UseRoot(s.Sysfs)
	}
	if s.ForbidCMA {
		if err := harness.ForbidCMA(); err != nil {
			return err
		}
	}
	ctx := context.Background()
	e, err := transfer.Open(ctx, transfer.Config{Name: s.Name, Metadata: s.Metadata, Links: s.Links, Devices: s.Devices, Listen: s.Listen})
	if err != nil {
		return err
	}
	defer e.Close()
	memory := random(s.Seed, s.Size)
	if s.GPU {
		if memory, err = toGPU(memory); err != nil {
			return err
		}
	}
	key, err := e.Register(memory, transfer.RegionOptions{Name: "kv", Listed: true})
	if err != nil {
		return err
	}
	var hoard []*os.File
	commands := map[string]func(arg string) any{
		"addr":   func(string) any { return e.Addr() },
		"digest": func(string) any { return digest(memory) },
		"notified": func(string) any { // the digest at the moment of a notification
			n, err := e.Notification(ctx)
			return fmt.Sprint(n.From, " ", string(n.Message), " ", digest(memory), " ", err)
		},
		"counts":     func(string) any { return fmt.Sprintf("%+v", gputest.Counts()) },
		"clear":      func(string) any { clear(memory); return "ok" },
		"unregister": func(string) any { return e.Unregister(key) },
		"write":      func(peer string) any { return move(e, peer, transfer.Write, memory) },
		"read":       func(peer string) any { return move(e, peer, transfer.Read, memory) },
		"hoard": func(string) any {
			err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: 100, Max: 100})
			for err == nil {
				var f *os.File
				if f, err = os.Open(os.DevNull); err == nil {
					hoard = append(hoard, f)
				}
			}
			return err
		},
		"release": func(string) any {
			for _, f := range hoard {
				_ = f.Close()
			}
			return "ok"
		},
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := append(strings.Fields(lines.Text()), "")
		fmt.Fprintln(out, words[0], commands[words[1]](words[2]))
	}
	return nil
}

// move transfers all of memory to or from a peer's first region.
func move(e *transfer.Engine, name string, op transfer.Op, memory []byte) error {
	ctx := context.Background()
	p, err := e.Connect(ctx, name)
	if err != nil {
		return err
	}
	regions, err := p.Regions(ctx)
	if err != nil {
		return err
	}
	return p.Transfer(ctx, []transfer.Request{{Op: op, Key: regions[0].Key, Local: memory}}, transfer.BatchOptions{})
}

type process struct {
	*harness.Proc
	t    testing.TB
	addr string
	tags int
}

func spawn(t testing.TB, s spec, options ...harness.Option) *process {
	t.Helper()
	arg, err := json.Marshal(s)
	require.NoError(t, err)
	p := &process{Proc: harness.Start(t, "engine", "engine", []string{string(arg)}, options...), t: t}
	p.addr = p.ask("addr")
	return p
}

// begin sends a command, and returns a function that waits for its answer.
func (p *process) begin(command string) func() string {
	p.tags++
	tag := fmt.Sprintf("#%d ", p.tags)
	require.NoError(p.t, p.Tell("%s%s", tag, command))
	return func() string {
		p.t.Helper()
		answer, err := p.Line(tag, limit)
		require.NoError(p.t, err)
		return strings.TrimSpace(answer)
	}
}

func (p *process) ask(command string) string {
	p.t.Helper()
	return p.begin(command)()
}

func (p *process) stop() {
	p.Signal(syscall.SIGSTOP)
	require.Eventually(p.t, func() bool { return p.State() == "T" }, limit, time.Millisecond)
	time.Sleep(20 * time.Millisecond) // its other threads follow
}

func (p *process) kill() {
	p.Signal(syscall.SIGKILL)
	<-p.Done()
}

func open(t testing.TB, cfg transfer.Config) *transfer.Engine {
	t.Helper()
	e, err := transfer.Open(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, e.Close()) })
	return e
}

func register(t testing.TB, e *transfer.Engine, b []byte) transfer.Key {
	t.Helper()
	key, err := e.Register(b, transfer.RegionOptions{Listed: true})
	require.NoError(t, err)
	return key
}

// connect returns a peer and the key of its first region.
func connect(t testing.TB, e *transfer.Engine, name string) (*transfer.Peer, transfer.Key) {
	t.Helper()
	p, err := e.Connect(t.Context(), name)
	require.NoError(t, err)
	regions, err := p.Regions(t.Context())
	require.NoError(t, err)
	return p, regions[0].Key
}

func one(op transfer.Op, key transfer.Key, b []byte) []transfer.Request {
	return []transfer.Request{{Op: op, Key: key, Local: b}}
}

var plain transfer.BatchOptions

// transports runs a test with each way in which two processes of a host exchange data.
func transports(t *testing.T, test func(t *testing.T, transport string, s spec)) {
	for transport, s := range map[string]spec{"cma": {}, "shm": {ForbidCMA: true}, "tcp": {Links: "tcp"}} {
		t.Run(transport, func(t *testing.T) {
			t.Parallel()
			test(t, transport, s)
		})
	}
}
