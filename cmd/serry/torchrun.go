package main

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/knob"
)

// flagAliases maps the names that torchrun and mpirun use to ours.
var flagAliases = map[string]string{
	"nproc-per-node": "ranks", "nprocs-per-node": "ranks", "nproc": "ranks", "nprocs": "ranks", "np": "ranks",
	"rdzv-endpoint": "rdzv", "rdzv-id": "run-id", "shutdown-timeout": "grace",
}

func normalizeFlag(_ *pflag.FlagSet, name string) pflag.NormalizedName {
	name = strings.ReplaceAll(name, "_", "-")
	return pflag.NormalizedName(cmp.Or(flagAliases[name], name))
}

// torchrunFlags holds the flags of torchrun that are not just aliases of ours.
type torchrunFlags struct {
	masterAddr, masterPort, backend string
	standalone, module, noPython    bool
	startMethod, signals            string
	output                          outputFlags
}

// ignoredFlags are the flags of torchrun that are ignored with a warning, each with the advice that the warning gives.
var ignoredFlags = []struct {
	name, instead string
	isSwitch      bool // it takes no value
}{
	{name: "duplicate-stderr-filters", instead: "search the files of --log-dir"},
	{name: "duplicate-stdout-filters", instead: "search the files of --log-dir"},
	{name: "event-log-handler", instead: "--json writes the events"},
	{name: "exit-barrier-timeout", instead: "node 0 serves the rendezvous until the other nodes have finished"},
	{name: "local-addr", instead: "SERRY_SOCKET_IFNAME chooses the address"},
	{name: "log-line-prefix-template", instead: "each line starts with its rank, unless --tag=false"},
	{name: "logs-specs", instead: "--log-dir gets one file for each rank"},
	{name: "numa-binding", instead: "start the program through numactl"},
	{name: "rdzv-conf", instead: "the rendezvous has no options"},
	{name: "run-path", instead: "the script runs in an interpreter of its own", isSwitch: true},
	{name: "virtual-local-rank", instead: "each rank sees all GPUs, and has its own LOCAL_RANK", isSwitch: true},
}

func (t *torchrunFlags) register(f *runFlags, flags *pflag.FlagSet) {
	flags.SetNormalizeFunc(normalizeFlag)
	flags.BoolVarP(&t.module, "module", "m", false, "run PROGRAM as a Python module, like python -m")
	flags.BoolVar(&t.noPython, "no-python", false, "execute PROGRAM directly even if its name ends in .py")
	flags.StringVar(&t.masterAddr, "master-addr", "", "host part of --rdzv, as in torchrun (default 127.0.0.1)")
	flags.StringVar(&t.masterPort, "master-port", "", "port part of --rdzv, as in torchrun (default 29500)")
	flags.StringVar(&t.backend, "rdzv-backend", "", "torchrun's static or c10d. With c10d and no --node-rank, the host of --rdzv is\nnode 0, and the others are numbered as they come")
	flags.BoolVar(&t.standalone, "standalone", false, "one host with a private rendezvous, which is the default")
	flags.StringVar(&f.Role, "role", "default", "what the ranks get in ROLE_NAME")
	flags.StringVar(&t.output.filter, "local-ranks-filter", "", "show only the output of these local ranks, such as 0,1; --log-dir still gets all")
	flags.StringVarP(&t.output.redirects, "redirects", "r", "", "send these streams only to --log-dir: 1 stdout, 2 stderr, 3 both, or by local\nrank, as in 0:1,1:2")
	flags.StringVarP(&t.output.tee, "tee", "t", "", "send these streams to --log-dir and the console, which is the default")
	flags.Float64("monitor-interval", 0, "accepted for torchrun; a rank's exit is always noticed at once")
	flags.StringVar(&t.startMethod, "start-method", "spawn", "accepted for torchrun; ranks are always spawned")
	flags.StringVar(&t.signals, "signals-to-handle", "", "further signals that stop the job as SIGTERM does, such as SIGQUIT, with commas.\nSIGUSR1 and SIGUSR2 never stop it")
	for _, x := range ignoredFlags {
		if x.isSwitch {
			flags.Bool(x.name, false, "")
		} else {
			flags.String(x.name, "", "")
		}
		flags.Lookup(x.name).Hidden = true
	}
}

// apply translates the flags into f.
func (t *torchrunFlags) apply(f *runFlags, flags *pflag.FlagSet) error {
	master := t.masterAddr != "" || t.masterPort != ""
	switch {
	case t.backend != "" && t.backend != "static" && t.backend != "c10d":
		return fmt.Errorf("--rdzv-backend %s: want static or c10d (for etcd, see --witness)", t.backend)
	case t.standalone && f.Nodes > 1:
		return fmt.Errorf("--standalone runs on one host, but --nnodes is %d", f.Nodes)
	case master && f.Rendezvous != "":
		return errors.New("give either --rdzv or --master-addr and --master-port")
	case t.module && t.noPython:
		return errors.New("give either --module or --no-python")
	case !slices.Contains([]string{"spawn", "fork", "forkserver"}, t.startMethod):
		return fmt.Errorf("--start-method %s: want spawn, fork or forkserver", t.startMethod)
	case master:
		f.Rendezvous = net.JoinHostPort(cmp.Or(strings.Trim(t.masterAddr, "[]"), "127.0.0.1"), cmp.Or(t.masterPort, "29500"))
	}
	if err := checkRange(f, flags); err != nil {
		return err
	}
	if t.backend == "c10d" {
		f.AssignNode = f.Nodes > 1 && !flags.Changed("node-rank") && !f.slurm
		if f.Rendezvous != "" && (!strings.Contains(f.Rendezvous, ":") || strings.HasSuffix(f.Rendezvous, "]")) {
			f.Rendezvous += ":29400" // the default port of torchrun's c10d backend
		}
	}
	var err error
	if f.warnings, err = t.output.apply(f); err != nil {
		return err
	}
	if t.signals != "" {
		var warnings []string
		f.stopSignals, warnings = parseSignals(t.signals)
		f.warnings = append(f.warnings, warnings...)
	}
	if t.startMethod != "spawn" {
		f.warnings = append(f.warnings, "ignoring --start-method "+t.startMethod+": ranks are always spawned")
	}
	for _, x := range ignoredFlags {
		if flags.Changed(x.name) { // do not print its value, which may hold a secret
			f.warnings = append(f.warnings, fmt.Sprintf("ignoring --%s: %s", x.name, x.instead))
		}
	}
	return nil
}

// command returns the command line of a rank. A Python script or module runs under the interpreter, unbuffered as with torchrun. An
// executable script with a #! line runs directly.
func (t *torchrunFlags) command(args []string) ([]string, error) {
	python, _ := knob.Python.Get()
	switch {
	case t.module:
		return append([]string{python, "-u", "-m"}, args...), nil
	case t.noPython || !strings.HasSuffix(args[0], ".py") || hasInterpreter(args[0]):
		return args, nil
	}
	if _, err := os.Stat(args[0]); err != nil {
		return nil, &exitCode{127, fmt.Errorf("cannot start %s: %w", args[0], err)}
	}
	return append([]string{python, "-u"}, args...), nil
}

func hasInterpreter(program string) bool {
	path, err := exec.LookPath(program)
	if err != nil {
		return false
	}
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	var head [2]byte
	_, _ = f.Read(head[:])
	return string(head[:]) == "#!"
}

// ranksValue is the value of --ranks: a number, or torchrun's "cpu".
type ranksValue struct{ n *int }

func (v ranksValue) String() string { return strconv.Itoa(*v.n) }
func (v ranksValue) Type() string   { return "int" }

func (v ranksValue) Set(s string) (err error) {
	if s == "cpu" {
		*v.n = host.Cores()
	} else if *v.n, err = strconv.Atoi(strings.TrimSpace(s)); err != nil {
		return errors.New("want a number, or cpu for one rank per core (serry run does not count GPUs)")
	}
	return nil
}

// nodesValue is the value of --nnodes: a number, or MIN:MAX.
type nodesValue struct{ least, most *int }

func (v nodesValue) String() string {
	if *v.least > 0 {
		return fmt.Sprintf("%d:%d", *v.least, *v.most)
	}
	return strconv.Itoa(*v.most)
}

func (v nodesValue) Type() string { return "int" }

func (v nodesValue) Set(s string) error {
	first, second, isRange := strings.Cut(s, ":")
	if !isRange {
		second = first
	}
	least, err1 := strconv.Atoi(strings.TrimSpace(first))
	most, err2 := strconv.Atoi(strings.TrimSpace(second))
	*v.least, *v.most = 0, most
	switch {
	case err1 != nil || err2 != nil:
		return errors.New("want a number of hosts, or MIN:MAX")
	case least == most:
	case least < 1 || least > most:
		return errors.New("want MIN:MAX with MIN from 1 to MAX")
	default:
		*v.least = least
	}
	return nil
}

// checkRange refuses the flags that cannot go with --nnodes MIN:MAX.
func checkRange(f *runFlags, flags *pflag.FlagSet) error {
	switch {
	case f.MinNodes == 0:
	case f.RestartAll:
		return errors.New("--restart-all needs a fixed --nnodes: with MIN:MAX, hosts join the running ranks")
	case f.slurm:
		return errors.New("--slurm needs a fixed --nnodes: with MIN:MAX, give --node-rank and --rdzv instead")
	case !flags.Changed("node-rank"):
		return fmt.Errorf("--nnodes %d:%d needs --node-rank, because no rank is ever renumbered: "+
			"the hosts below %[1]d start the job, and the others join it", f.MinNodes, f.Nodes)
	}
	return nil
}

// durationValue is a flag that parses durations like serry's environment variables, so that 5 means 5s.
type durationValue struct{ d *time.Duration }

func durationFlag(flags *pflag.FlagSet, d *time.Duration, name string, value time.Duration, usage string) {
	*d = value
	flags.Var(durationValue{d}, name, usage)
}

func (v durationValue) String() string { return v.d.String() }
func (v durationValue) Type() string   { return "duration" }

func (v durationValue) Set(s string) (err error) {
	*v.d, err = knob.ParseDuration(s)
	return err
}
