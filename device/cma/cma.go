// Package cma reads the private memory of another process of this host in one copy (cross-memory attach: process_vm_readv).
//
// The kernel names the process by a pid, which may be another's by now, or that of another program after an exec. So each
// process keeps a random word that no child inherits, and every read fetches it along, in the same system call.
//
// Programs normally use packages pg and ep instead.
package cma

import (
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
)

// Token tells a process from all others: the word at Addr of its memory is Value. The zero Token is of one that is not to be read.
type Token struct{ Addr, Value uint64 }

// Why a read fails. After ErrFault the next one may succeed; the others are final.
var (
	ErrFault   = errors.New("the memory is not mapped, or cannot be pinned")
	ErrGone    = errors.New("the process is gone")
	ErrRefused = errors.New("the kernel refuses process_vm_readv: with kernel.yama.ptrace_scope=1 set SERRY_CMA=any, " +
		"in a container allow it in the seccomp profile")
)

// Process is one whose memory can be read. It is safe for concurrent use.
type Process struct {
	pid   int
	token Token
	over  atomic.Pointer[error]
}

// Probe tries to read a process. pid is its number in our pid namespace, 0 if it has none. Err says what came of it.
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

func (p *Process) end(why error) { p.over.CompareAndSwap(nil, &why) }

// Err says why the process cannot be read, or not any more; nil if it can.
func (p *Process) Err() error {
	if e := p.over.Load(); e != nil {
		return *e
	}
	return nil
}

// piece is the most for one system call: the kernel would cut it short at 2 GiB.
const piece = 2 << 20

// Read fills dst with the bytes at addr. After an error dst holds anything. It allocates nothing.
func (p *Process) Read(dst []byte, addr uint64) error {
	for len(dst) > 0 && p.Err() == nil {
		want := min(len(dst), piece)
		value, n, errno := readv(p.pid, p.token.Addr, dst[:want], addr)
		switch {
		case errno == syscall.ESRCH, errno == 0 && value != p.token.Value:
			clear(dst[:want]) // it may be a stranger's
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
