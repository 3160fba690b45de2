// Package cma reads the private memory of another process on this host with a single copy (cross-memory attach: process_vm_readv).
//
// The kernel identifies the process by its pid, which may have been reused, or may belong to another program after an exec. Each process
// therefore keeps a random word that children do not inherit, and every read fetches and checks that word in the same system call.
//
// Programs normally use packages pg and ep instead.
package cma

import (
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
)

// Token identifies a process: the word at Addr in its memory equals Value. The zero Token means that the process must not be read.
type Token struct{ Addr, Value uint64 }

// The errors of a read. After ErrFault the next read may succeed; the other errors are final.
var (
	ErrFault   = errors.New("the memory is not mapped, or cannot be pinned")
	ErrGone    = errors.New("the process is gone")
	ErrRefused = errors.New("the kernel refuses process_vm_readv: with kernel.yama.ptrace_scope=1 set SERRY_CMA=any, " +
		"in a container allow it in the seccomp profile")
)

// Process is another process whose memory this one reads. It is safe for concurrent use.
type Process struct {
	pid     int
	token   Token
	failure atomic.Pointer[error]
}

// Probe tests whether a process can be read, and Err returns the outcome. pid is its id in our pid namespace, or 0 if it has none there.
func Probe(pid int, t Token) *Process {
	p := &Process{pid: pid, token: t}
	switch {
	case t == Token{}:
		p.end(errors.New("it is switched off on one side (SERRY_CMA)"))
	case pid <= 0:
		p.end(errors.New("the process is in another pid namespace"))
	default:
		if err := p.Read(make([]byte, 8), t.Addr); err != nil {
			p.end(err)
		}
	}
	return p
}

func (p *Process) end(why error) { p.failure.CompareAndSwap(nil, &why) }

// Err returns the reason why the process cannot be read, or nil if it can.
func (p *Process) Err() error {
	if e := p.failure.Load(); e != nil {
		return *e
	}
	return nil
}

// piece is the maximum number of bytes per system call. The kernel would truncate a read at 2 GiB.
const piece = 2 << 20

// Read fills dst with the bytes at addr. After an error the contents of dst are unspecified. It allocates nothing.
func (p *Process) Read(dst []byte, addr uint64) error {
	for len(dst) > 0 && p.Err() == nil {
		want := min(len(dst), piece)
		value, n, errno := readv(p.pid, p.token.Addr, dst[:want], addr)
		switch {
		case errno == syscall.ESRCH, errno == 0 && value != p.token.Value:
			clear(dst[:want]) // the bytes may have come from an unrelated process
			p.end(ErrGone)
		case errno == syscall.EFAULT, errno == syscall.ENOMEM, errno == 0 && n != want:
			return ErrFault
		case errno != 0:
			p.end(fmt.Errorf("%w (%w)", ErrRefused, errno))
		}
		dst, addr = dst[want:], addr+uint64(want)
	}
	return p.Err()
}
