package main

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/doctor"
	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/cmd/serry/internal/selftest"
)

const doctorHelp = `Check what commonly breaks a first run, and say how to fix it: variables, shared memory, limits on descriptors and
memory, torch and its adapter in the Python of SERRY_PYTHON, whose mooncake and deep_ep that Python imports, and, on a
host with RDMA devices, port state, GIDs, locked memory, routes, MTU and GPU peer memory. Run it where the ranks run: in
the same container, as the same user and with the same variables.

To test the paths between two hosts, run serry doctor --listen on one, and serry doctor with the address that it prints on
the other. That writes 4 MiB and reads them back, over TCP and over each RDMA port separately. The listener serves one
doctor at a time until Ctrl-C, offers only a scratch buffer, and requires SERRY_SECRET of its peers if that is set.

With --ep-kernels it tests what SERRY_EP_KERNELS relies on, for a minute on the first two GPUs, which should be idle. It
stresses the kernels' memory orderings, times a step, and kills a process of its own to verify that its memory stays intact.

The RDMA checks have run only on Soft-RoCE, and the GPU checks only on a simulated driver.

Exit codes: 0 no failure, 1 a failure (with --strict, also a warning), 2 wrong command line.`

// diagnosis is what serry doctor --json prints.
type diagnosis struct {
	Findings []checks.Finding `json:"findings"`
	Failures int              `json:"failures"`
	Warnings int              `json:"warnings"`
	Address  string           `json:"address,omitempty"` // the address on which --listen waits for peers
}

// doctorFlags holds the flags of serry doctor.
type doctorFlags struct {
	asJSON, strict  bool
	listen, devices string
	kernels         bool
	kernelsPeer     string
	timeout         time.Duration
}

func doctorCommand() *cobra.Command {
	var o doctorFlags
	cmd := &cobra.Command{
		Use:     "doctor [HOST:PORT]",
		Short:   "Check this host and the paths to a peer, and say how to fix problems",
		Long:    doctorHelp,
		Example: "  serry doctor\n  serry doctor --listen 10.0.0.1:7000    # on one host\n  serry doctor 10.0.0.1:7000             # on the other",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := o.check(args, cmd.Flags().Changed("listen")); err != nil {
				return &exitCode{exitUsage, err}
			}
			if o.kernelsPeer != "" {
				return selftest.Peer(cmd.Context(), o.kernelsPeer)
			}
			return o.run(cmd.OutOrStdout(), args)
		},
	}
	f := cmd.Flags()
	f.BoolVar(&o.asJSON, "json", false, "print the findings as JSON")
	f.BoolVar(&o.strict, "strict", false, "exit with 1 after a warning too")
	f.StringVar(&o.listen, "listen", "", "wait for a peer's doctor at this `HOST:PORT` or INTERFACE:PORT; :PORT is all addresses, and port 0 a free one")
	f.StringVar(&o.devices, "devices", "", devicesUsage)
	f.BoolVar(&o.kernels, "ep-kernels", false, "test dispatch and combine in kernels on two GPUs (takes a minute)")
	f.StringVar(&o.kernelsPeer, doctor.KernelsPeerFlag, "", "be the second process of --ep-kernels")
	_ = f.MarkHidden(doctor.KernelsPeerFlag)
	durationFlag(f, &o.timeout, "timeout", 10*time.Second, "time limit for the test of each path")
	return cmd
}

func (o *doctorFlags) check(args []string, listens bool) error {
	switch {
	case o.timeout <= 0:
		return errors.New("--timeout must be above 0")
	case listens && len(args) > 0:
		return errors.New("give either --listen or a peer's address")
	case listens && !isAddress(o.listen):
		return fmt.Errorf("--listen %q: want host:port, [IPv6]:port or interface:port, with a port from 0 to 65535", o.listen)
	case len(args) > 0 && !isAddress(args[0]):
		return fmt.Errorf("%q: want the host:port that serry doctor --listen has printed on the peer", args[0])
	}
	return nil
}

func (o *doctorFlags) run(out io.Writer, args []string) error {
	s := catch()
	defer s.release()
	var d diagnosis
	report := func(f checks.Finding) {
		d.Findings = append(d.Findings, f)
		if !o.asJSON {
			printFinding(out, f)
		}
	}
	host := doctor.Examine(o.devices, checkEnv())
	for _, f := range checks.Run(host.Facts) {
		report(f)
	}
	report(doctor.ExamineTorch(s.ctx).Finding())
	for _, f := range doctor.ExaminePackages(s.ctx) {
		report(f)
	}
	if len(args) > 0 {
		host.TestPaths(s.ctx, args[0], o.timeout, report)
	}
	if o.kernels {
		doctor.TestKernels(s.ctx, report)
	}
	if sig := s.first(); sig != 0 {
		return &exitCode{128 + int(sig), nil}
	}
	if o.listen != "" {
		if strings.HasPrefix(o.listen, ":") { // without a host the engine would listen on loopback, which no peer reaches
			o.listen = "0.0.0.0" + o.listen
		}
		if engine, err := doctor.Listen(s.ctx, o.listen, o.devices); err != nil {
			report(checks.Finding{Check: "listen", Level: checks.Failure, Detail: err.Error()})
		} else {
			defer engine.Close()
			d.Address = engine.Addr()
		}
	}
	d.Failures, d.Warnings = checks.Count(d.Findings, checks.Failure), checks.Count(d.Findings, checks.Warning)
	if err := d.printEnd(out, o.asJSON); err != nil {
		return err
	}
	if d.Address != "" {
		<-s.ctx.Done()
	}
	if d.Failures > 0 || o.strict && d.Warnings > 0 {
		return &exitCode{exitFailed, nil}
	}
	return nil
}

func printFinding(out io.Writer, f checks.Finding) {
	detail := strings.Join(strings.FieldsFunc(f.Detail, unicode.IsControl), " ") // the text may come from a peer or a file
	fmt.Fprintf(out, "%-8s %-14s %s\n", f.Level, f.Check, detail)
	if f.Fix != "" {
		fmt.Fprintf(out, "%23s fix: %s\n", "", f.Fix)
	}
}

func (d *diagnosis) printEnd(out io.Writer, asJSON bool) error {
	if asJSON {
		return printJSON(out, d)
	}
	text := fmt.Sprintf("\nfailures: %d, warnings: %d\n", d.Failures, d.Warnings)
	if d.Address != "" {
		text += "Listening until Ctrl-C. On the other host, run: serry doctor " + d.Address + "\n"
	}
	_, err := io.WriteString(out, text)
	return err
}
