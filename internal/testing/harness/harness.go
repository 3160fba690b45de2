// Package harness runs ranks as separate processes, so that they can be killed, stopped and replaced like real ones. It also provides hosts
// for them, which are network namespaces connected only by a switch, and an etcd cluster. Spawn, Network and StartEtcd can be used by any
// program. Main, Start and Hosts are for tests, whose binary starts itself again for each rank.
package harness

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
)

const (
	programEnv = "SERRY_HARNESS_PROGRAM"
	argsEnv    = "SERRY_HARNESS_ARGS"
)

// TB is the subset of testing.TB that this package needs.
type TB interface {
	Helper()
	Fatal(args ...any)
	Errorf(format string, args ...any)
	Skipf(format string, args ...any)
	Cleanup(f func())
}

// Program is the main function of a test's child process. Lines that it prints to out reach the test as Proc.Lines.
type Program func(args []string, out io.Writer) error

// Main runs the Program that Start has selected for this process, or otherwise the tests. m is a *testing.M. Call it from TestMain.
func Main(m interface{ Run() int }, programs map[string]Program) {
	name := os.Getenv(programEnv)
	if name == "" {
		os.Exit(m.Run())
	}
	p, ok := programs[name]
	if !ok {
		fmt.Fprintf(os.Stderr, "harness: no program %q\n", name)
		os.Exit(2)
	}
	if err := p(strings.Split(os.Getenv(argsEnv), "\x1f"), os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// Option changes how a process is started, for example its binary or its host.
type Option func(*exec.Cmd)

// Start runs the named Program in a child process, which is killed when the test ends.
func Start(t TB, name, program string, args []string, opts ...Option) *Proc {
	t.Helper()
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(exe)
	cmd.Env = append(os.Environ(), programEnv+"="+program, argsEnv+"="+strings.Join(args, "\x1f"))
	p, err := Spawn(name, cmd, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		p.Signal(syscall.SIGKILL)
		<-p.Done()
		// Look for a crash in the output, because the exit status of a killed process does not show one.
		if p.Crashed() {
			t.Errorf("%s:\n%s", p.Name, p.Stderr())
		}
	})
	return p
}

// Hosts creates a network of n hosts that lasts until the test ends. It skips the test if it lacks the privileges for that.
func Hosts(t TB, n int) []*Host {
	t.Helper()
	net, err := NewNetwork(n)
	if err != nil {
		t.Skipf("%v", err)
	}
	t.Cleanup(net.Close)
	return net.Hosts
}
