package rails

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// Discover is replaced by tests that use simulated adapters.
var Discover = rdma.Discover

// Open returns the rails of this host, or nil if it has none that can be used. links is a value of SERRY_LINKS, and devices is as
// for Config. With links "rdma" a problem is an error. Otherwise it is logged, once in a process.
func Open(links, devices string, log *slog.Logger) (*Set, error) {
	if links == "tcp" {
		return nil, nil
	}
	forced := links == "rdma"
	cfg, err := Config(devices)
	if err != nil { // an NCCL or Mooncake variable; serry's own were validated earlier
		logOnce(log.Warn, "ignoring an invalid variable", err)
	}
	survey := Discover(cfg)
	problem, none := errors.Join(survey.Problems...), len(survey.Adapters) == 0
	switch {
	case forced && (none || slices.ContainsFunc(survey.Problems, isFatalProblem)):
		return nil, fmt.Errorf("RDMA is forced, and cannot be used: %s (run serry doctor, or set SERRY_LINKS=auto to allow TCP)", oneLine(errors.Join(problem, survey.Absent)))
	case survey.Absent != nil:
		logOnce(log.Info, "not using RDMA", survey.Absent)
	case none:
		warned.Store(true)
		logOnce(log.Warn, "RDMA is not available; using TCP between hosts", problem)
	case problem != nil:
		logOnce(log.Warn, "not using some RDMA ports", problem)
	}
	if none {
		return nil, nil
	}
	host := sysfs.Host()
	adapters := inPCIOrder(survey.Adapters, func(device string) string {
		nic, _ := host.NIC(device)
		return nic.PCI.Address
	})
	var names, all []string
	for _, a := range adapters[:min(len(adapters), Max)] {
		names, all = append(names, a.Port().Device), append(all, Name(a.Port()))
	}
	preference, err := NewPreference(names)
	if err != nil {
		return nil, err
	}
	log.Info("using RDMA, which has been tested on Soft-RoCE only", "ports", all)
	s := New(adapters, forced, preference.For)
	s.Budget = processBudget()
	s.LimitGPUDirect(preference.Direct, log)
	return s, nil
}

// isFatalProblem reports whether a problem is fatal when RDMA is forced. A port that is down is not: the other ports are used, so that a process
// can restart after a link has failed.
func isFatalProblem(problem error) bool { return !errors.Is(problem, rdma.ErrPortDown) }

func oneLine(err error) string { return strings.ReplaceAll(fmt.Sprint(err), "\n", "; ") }

var (
	logged sync.Map
	warned atomic.Bool
)

// Warned reports whether Open has warned that this process cannot use RDMA.
func Warned() bool { return warned.Load() }

func logOnce(log func(string, ...any), message string, reason error) {
	text := oneLine(reason)
	if _, again := logged.LoadOrStore(message+text, true); !again {
		log(message, "reason", text)
	}
}
