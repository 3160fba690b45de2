// Package dump makes a test's child process dump core for minutes, with almost no memory or disk.
package dump

import (
	"os"
	"runtime/debug"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// SkipUnlessPossible skips the test unless a process can write a core file into its working directory.
func SkipUnlessPossible(t testing.TB) {
	pattern, err := os.ReadFile("/proc/sys/kernel/core_pattern")
	if err != nil || strings.ContainsAny(string(pattern), "|/@") {
		t.Skip("kernel.core_pattern does not name a file in the working directory")
	}
	var limit unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_CORE, &limit) != nil || limit.Max != unix.RLIM_INFINITY {
		t.Skip("the size of core files has a hard limit")
	}
	mapping, err := reserve()
	if err != nil {
		t.Skip("this machine does not overcommit memory: ", err)
	}
	_ = unix.Munmap(mapping)
}

// reserve maps so many empty pages that the kernel takes long to skip them.
func reserve() ([]byte, error) {
	const flags = unix.MAP_PRIVATE | unix.MAP_ANONYMOUS | unix.MAP_NORESERVE
	return unix.Mmap(-1, 0, 8<<40, unix.PROT_READ|unix.PROT_WRITE, flags)
}

// Slowly crashes this process, which then writes its core file into dir. SIGKILL ends the dump.
func Slowly(dir string) {
	mapping, err := reserve()
	if err != nil || os.Chdir(dir) != nil {
		panic("dump: cannot prepare the crash")
	}
	mapping[0] = 1 // a mapping that was never written is left out
	_ = unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{Cur: unix.RLIM_INFINITY, Max: unix.RLIM_INFINITY})
	_ = os.Stderr.Close()
	debug.SetTraceback("crash")
	_ = unix.Kill(os.Getpid(), unix.SIGABRT)
	time.Sleep(time.Hour)
}
