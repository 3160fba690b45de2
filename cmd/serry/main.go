// Command serry launches, inspects, benchmarks and tests groups of ranks, and runs the store, the proxy and their supporting servers.
package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"

	"github.com/spf13/cobra"
)

func main() {
	// The wrappers for Mooncake's commands execute this binary under their own names. Set the process name, so that pgrep and killall find
	// it.
	if strings.HasPrefix(os.Args[0], "mooncake_") {
		_ = os.WriteFile("/proc/self/comm", []byte(os.Args[0]), 0)
	}
	os.Exit(run(os.Args[1:], os.Stdout, os.Stderr))
}

// The command's own exit codes. serry run also passes on those of its ranks.
const (
	exitFailed = 1
	exitUsage  = 2
)

const help = "serry keeps LLM serving and torch jobs running when a process or a host dies."

const exitCodes = `Exit codes
  0              success
  1              failure
  2              wrong command line; nothing was done
  3              serry status found a stuck or lost rank, or experts without a live replica;
                 serry status or drill found streams without protection;
                 serry store did not find a key, or a put found one
  130, 143, 129  stopped by Ctrl-C, SIGTERM or SIGHUP (servers exit with 0: rendezvous, metadata, master, store serve, proxy)

serry run exits with the code of the first rank that failed.`

func init() { cobra.EnableCommandSorting = false }

// root returns the command with all its subcommands.
func root() *cobra.Command {
	cmd := &cobra.Command{
		Use:           "serry",
		Short:         "Fault-tolerant collectives and expert parallelism",
		Version:       versionLine(),
		Long:          help,
		SilenceErrors: true, // run prints them
		SilenceUsage:  true,
	}
	cmd.SetVersionTemplate("{{.Version}}\n")
	cmd.CompletionOptions.HiddenDefaultCmd = true
	addCommands(cmd, "Run and serve", runCommand(), proxyCommand(), masterCommand(), storeCommand(), rendezvousCommand(), metadataCommand())
	addCommands(cmd, "Check and diagnose", doctorCommand(), statusCommand(), drillCommand(), envCommand(), topoCommand(),
		versionCommand(), replayCommand())
	addCommands(cmd, "Plan", eplbCommand(), planCommand())
	addCommands(cmd, "Measure and test serry itself", benchCommand(), chaosCommand(), simCommand())
	cmd.SetHelpCommandGroupID("Check and diagnose")
	cmd.SetHelpTemplate(cmd.HelpTemplate() + "{{if not .HasParent}}\n" + exitCodes + "\n{{end}}")
	cmd.InitDefaultCompletionCmd()
	cmd.SetHelpCommand(helpCommand())
	groups(cmd)
	return cmd
}

// groups makes each command that only groups subcommands print its help, and reject an unknown subcommand.
func groups(cmd *cobra.Command) {
	for _, c := range cmd.Commands() {
		if c.HasSubCommands() && !c.Runnable() {
			c.Args = cobra.NoArgs
			c.RunE = func(c *cobra.Command, _ []string) error { return c.Help() }
		}
		groups(c)
	}
}

func helpCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "help [COMMAND]...",
		Short: "Show the help of a command",
		RunE: func(cmd *cobra.Command, args []string) error {
			c, rest, err := cmd.Root().Find(args)
			if err == nil && len(rest) > 0 {
				err = fmt.Errorf("unknown command %q for %q", rest[0], c.CommandPath())
			}
			if err != nil {
				return &exitCode{exitUsage, err}
			}
			c.InitDefaultHelpFlag()
			return c.Help()
		},
	}
}

// run executes a command line and returns its exit code. It is separate from main so that tests can call it.
func run(args []string, stdout, stderr io.Writer) int {
	cmd := root()
	cmd.SetArgs(args)
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)
	started := false // an error before the command has started is a usage error
	cmd.PersistentPreRun = func(*cobra.Command, []string) { started = true }
	c, err := cmd.ExecuteC()
	if err == nil {
		return 0
	}
	code := exitFailed
	var known interface{ ExitStatus() int }
	switch {
	case errors.As(err, &known):
		code = known.ExitStatus()
	case !started:
		code = exitUsage
	}
	text := err.Error()
	if text == "" { // there is nothing to print, as when a rank's failure has been reported already
		return code
	}
	for _, line := range strings.Split(text, "\n") { // cobra's suggestions contain empty lines
		line = strings.TrimSpace(line)
		if line != "" {
			fmt.Fprintln(stderr, "serry:", line)
		}
	}
	if code == exitUsage {
		fmt.Fprintf(stderr, "See %s --help.\n", c.CommandPath())
	}
	return code
}

// exitCode is an error that sets the process's exit code. If err is nil, nothing is printed.
type exitCode struct {
	code int
	err  error
}

func (e *exitCode) Error() string {
	if e.err == nil {
		return ""
	}
	return e.err.Error()
}

// ExitStatus returns the exit code.
func (e *exitCode) ExitStatus() int { return e.code }

// lockedWriter is a writer that serializes the writes of several goroutines to w.
type lockedWriter struct {
	mu *sync.Mutex
	w  io.Writer
}

func (o lockedWriter) Write(b []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.w.Write(b)
}
