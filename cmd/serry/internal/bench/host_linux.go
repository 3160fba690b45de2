package bench

import (
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// cpu is the processor time of a process: utime + stime of /proc/pid/stat, in clock ticks, and what its own clock says,
// exactly.
func cpu(pid int) (ticked, exact time.Duration, err error) {
	b, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	if err != nil {
		return 0, 0, err
	}
	f := strings.Fields(string(b[strings.LastIndexByte(string(b), ')')+1:]))
	for _, s := range f[11:13] { // utime, stime
		n, err := strconv.ParseInt(s, 10, 64)
		if err != nil {
			return 0, 0, err
		}
		ticked += time.Duration(n) * (time.Second / 100) // USER_HZ
	}
	var t unix.Timespec
	if err := unix.ClockGettime(^int32(pid)<<3|2, &t); err != nil { // the clock of the process, clock_getcpuclockid(3)
		return 0, 0, err
	}
	return ticked, time.Duration(t.Nano()), nil
}

// used reads the processor time that the host and we have used so far.
func used() (u usage) {
	u.throttled = throttled()
	b, _ := os.ReadFile("/proc/stat")
	line, _, _ := strings.Cut(string(b), "\n")
	for i, s := range strings.Fields(line) {
		n, _ := strconv.ParseInt(s, 10, 64)
		d := time.Duration(n) * (time.Second / 100)
		switch i { // cpu user nice system idle iowait irq softirq steal; what follows is in user and nice
		case 1, 2, 3, 6, 7, 8:
			u.busy += d
			u.all += d
		case 4, 5:
			u.all += d
		}
	}
	for _, who := range []int{unix.RUSAGE_SELF, unix.RUSAGE_CHILDREN} {
		var r unix.Rusage
		if unix.Getrusage(who, &r) == nil {
			u.ours += time.Duration(r.Utime.Nano() + r.Stime.Nano())
		}
	}
	return u
}

// throttled counts how often a quota of processor time has stopped this process or others of its cgroups.
func throttled() (n int) {
	b, _ := os.ReadFile("/proc/self/cgroup")
	for line := range strings.Lines(string(b)) { // 0::/path, or 3:cpu,cpuacct:/path
		f := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(f) != 3 || f[1] != "" && !slices.Contains(strings.Split(f[1], ","), "cpu") {
			continue
		}
		root := path.Join("/sys/fs/cgroup", f[1])
		for dir := path.Join(root, f[2]); strings.HasPrefix(dir, root); dir = path.Dir(dir) {
			b, _ := os.ReadFile(dir + "/cpu.stat")
			if _, rest, ok := strings.Cut(string(b), "nr_throttled "); ok {
				text, _, _ := strings.Cut(rest, "\n")
				k, _ := strconv.Atoi(text)
				n += k
			}
		}
	}
	return n
}

// processor is its name.
func processor() string {
	b, _ := os.ReadFile("/proc/cpuinfo")
	_, rest, _ := strings.Cut(string(b), "model name")
	line, _, _ := strings.Cut(rest, "\n")
	if name := strings.Trim(line, "\t :"); name != "" {
		return name
	}
	return "unknown processor"
}
