// Package coredump tells whether a process is writing its core file. Such a process never runs again, but Linux closes its
// sockets and reports its exit only afterwards.
package coredump

import (
	"bytes"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// Settle is how long after the start of a dump all other threads of the process have surely stopped.
const Settle = 50 * time.Millisecond

// A Reader asks /proc about processes. It reuses its buffer, so that a rank that polls allocates nothing.
// The zero value is ready to use.
type Reader struct {
	buf []byte
}

// InProgress reports whether a process dumps core. It is false if the process cannot be seen.
func (r *Reader) InProgress(pid int) bool {
	return pid > 0 && bytes.Contains(r.read("/proc/", pid, "/status"), []byte("\nCoreDumping:\t1"))
}

// PidOf returns the number in /proc of a pidfd's process. It is not positive if that has ended, or cannot be seen.
func (r *Reader) PidOf(pidfd int) int {
	_, rest, _ := bytes.Cut(r.read("/proc/self/fdinfo/", pidfd, ""), []byte("\nPid:\t"))
	digits, _, _ := bytes.Cut(rest, []byte("\n"))
	pid, _ := strconv.Atoi(string(digits))
	return pid
}

// read returns what it can read of the file whose path has a number between two texts.
func (r *Reader) read(before string, number int, after string) []byte {
	r.buf = strconv.AppendInt(append(r.buf[:0], before...), int64(number), 10)
	r.buf = append(append(r.buf, after...), 0)
	fd, ok := open(r.buf)
	if !ok {
		return nil
	}
	defer unix.Close(fd)
	for r.buf = r.buf[:0]; ; {
		r.buf = slices.Grow(r.buf, 4096)
		n, _ := unix.Read(fd, r.buf[len(r.buf):cap(r.buf)])
		if n <= 0 {
			return r.buf
		}
		r.buf = r.buf[:len(r.buf)+n]
	}
}
