//go:build unix

package launch

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
)

// Forward sends a signal, such as a scheduler's time limit warning, to the ranks that have a handler for it. It skips the other ranks,
// which the signal would kill. A wrapper script may lack a handler although its program has one, so the signal goes to the topmost
// processes of each rank that have a handler. Their children, such as data loaders, have only inherited it.
func (l *Launcher) Forward(sig syscall.Signal) {
	l.mu.Lock() // keeps ranks from being reaped, so that their process group ids are not reused
	sent := 0
	for _, pid := range l.pids(nil) {
		for _, catcher := range topCatchers(pid, sig) {
			_ = syscall.Kill(catcher, sig)
			sent++
		}
	}
	l.mu.Unlock()
	if sent == 0 {
		l.cfg.Log.Warn("ignoring " + SignalName(sig) + ", because no rank catches it")
	}
}

// topCatchers returns the processes of a process group that have a handler for sig, and no ancestor in the group that has one.
func topCatchers(group int, sig syscall.Signal) (pids []int) {
	parents, catches := map[int]int{}, map[int]bool{}
	for _, p := range membersOf(group) {
		parents[p], catches[p] = readStatus(p, sig)
	}
	for p := range parents {
		top := catches[p]
		for above, n := parents[p], 0; top && above != 0 && n < len(parents); above, n = parents[above], n+1 {
			top = !catches[above]
		}
		if top {
			pids = append(pids, p)
		}
	}
	return pids
}

// readStatus returns the parent of a process, and whether the process has a handler for sig.
func readStatus(pid int, sig syscall.Signal) (parent int, catches bool) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	for line := range strings.Lines(string(status)) {
		switch name, value, _ := strings.Cut(strings.TrimSpace(line), ":\t"); name {
		case "PPid":
			parent, _ = strconv.Atoi(value)
		case "SigCgt":
			mask, _ := strconv.ParseUint(value, 16, 64)
			catches = mask>>(sig-1)&1 != 0
		}
	}
	return parent, catches
}

// membersOf returns the processes of a process group.
func membersOf(group int) (pids []int) {
	dirs, _ := os.ReadDir("/proc")
	for _, d := range dirs {
		if p, err := strconv.Atoi(d.Name()); err == nil && groupOf(p) == group {
			pids = append(pids, p)
		}
	}
	return pids
}

func groupOf(pid int) int {
	group, _ := syscall.Getpgid(pid)
	return group
}
