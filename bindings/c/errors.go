//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"strings"
	"sync/atomic"
	"unsafe"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/lanes"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// refusal is an error that this package creates itself, such as for an invalid argument or handle. It carries its C code.
type refusal struct {
	code C.int
	why  string
}

func (r *refusal) Error() string { return "serry: " + r.why }

func refuse(code C.int, f string, a ...any) error { return &refusal{code, fmt.Sprintf(f, a...)} }

var (
	errGroup       = refuse(C.SERRY_ERR_HANDLE, "no such group: it was closed or left, or never existed")
	errWork        = refuse(C.SERRY_ERR_HANDLE, "no such work: it was freed, or never existed")
	errHandles     = refuse(C.SERRY_ERR_SYSTEM, "too many group and work handles: free some")
	errNothing     = refuse(C.SERRY_ERR_ARGUMENT, "the attach callback did not call give (call it with 0 bytes if there is no state)")
	errInterrupted = refuse(C.SERRY_ERR_INTERRUPTED, "interrupted")
)

// codes maps sentinel errors to C codes. The first match wins, because an error may wrap several of them.
var codes = []struct {
	is   error
	code C.int
}{
	{pg.ErrEvicted, C.SERRY_ERR_EVICTED},
	{pg.ErrNoQuorum, C.SERRY_ERR_NO_QUORUM},
	{pg.ErrAllGone, C.SERRY_ERR_ALL_GONE},
	{pg.ErrMismatch, C.SERRY_ERR_MISMATCH},
	{pg.ErrDeadlock, C.SERRY_ERR_DEADLOCK},
	{pg.ErrFailed, C.SERRY_ERR_FAILED},
	{context.DeadlineExceeded, C.SERRY_ERR_TIMEOUT},
	{pg.ErrClosed, C.SERRY_ERR_CLOSED},
	{pg.ErrOutOfStep, C.SERRY_ERR_ARGUMENT},
	{host.ErrNoMemory, C.SERRY_ERR_MEMORY},
	{errors.ErrUnsupported, C.SERRY_ERR_UNSUPPORTED},
	{ep.ErrStale, C.SERRY_ERR_HANDLE},
	{ep.ErrUsed, C.SERRY_ERR_HANDLE},
	{ep.ErrClosed, C.SERRY_ERR_HANDLE},
	{ep.ErrOutOfStep, C.SERRY_ERR_ARGUMENT},
	{ep.ErrNoBuffer, C.SERRY_ERR_ARGUMENT},
	{ep.ErrGrown, C.SERRY_ERR_ARGUMENT},
}

// late wraps the error of an operation that has ended at its own timeout. Its code is SERRY_ERR_LATE, which tells the caller not to wait
// again. SERRY_ERR_TIMEOUT means that only the wait has timed out.
type late struct{ error }

func (l late) Unwrap() error { return l.error }

// has reports whether err wraps an error of type T.
func has[T error](err error) bool {
	var t T
	return errors.As(err, &t)
}

func codeOf(err error) C.int {
	var own *refusal
	var ofEngine *engineError
	switch {
	case has[*bug.Error](err):
		return C.SERRY_ERR_BUG
	case has[late](err):
		return C.SERRY_ERR_LATE
	case errors.As(err, &own):
		return own.code
	case errors.As(err, &ofEngine):
		return ofEngine.code
	case has[*ep.ErrPoisoned](err), has[*givenUp](err), errors.Is(err, lanes.ErrFailed):
		return C.SERRY_ERR_STEP
	case errors.Is(err, gpu.ErrCapture), errors.Is(err, gpu.ErrNoDriver):
		return C.SERRY_ERR_UNSUPPORTED
	case errors.Is(err, gpu.ErrOutOfMemory):
		return C.SERRY_ERR_MEMORY
	case has[*ep.ErrMismatch](err):
		return C.SERRY_ERR_MISMATCH
	case has[*pg.RankLost](err):
		return C.SERRY_ERR_RANK_LOST
	case has[*collectives.ErrSourceLost](err):
		return C.SERRY_ERR_SOURCE_LOST
	case has[*collectives.ErrNoRoom](err):
		return C.SERRY_ERR_MEMORY
	case has[*knob.Error](err), has[*rendezvous.EnvError](err), has[*collectives.ErrBadCall](err), has[*ep.ErrShape](err),
		errors.Is(err, ep.ErrDevice):
		return C.SERRY_ERR_ARGUMENT
	}
	for _, c := range codes {
		if errors.Is(err, c.is) {
			return c.code
		}
	}
	var join *pg.JoinError
	switch {
	case has[*rendezvous.Error](err):
		return C.SERRY_ERR_STORE
	case errors.As(err, &join) && join.Err == nil:
		return C.SERRY_ERR_ARGUMENT
	}
	return C.SERRY_ERR_SYSTEM
}

// fail fills in the program's serry_error, if to is not NULL, and returns the error's code. g is the group that the error concerns, or nil.
// op is the operation, or 0.
func fail(to *C.serry_error, err error, g *group, op C.uint8_t) C.int {
	if b := broken.Load(); b != nil && errors.Is(err, pg.ErrClosed) {
		err = b
	}
	code := codeOf(err)
	if to == nil {
		return code
	}
	e := C.serry_error{code: C.int32_t(code), rank: -1, peer: -1, op: C.int32_t(op)}
	if g != nil {
		e.rank = C.int32_t(g.Rank())
		_, epoch := g.Active()
		e.epoch = C.uint64_t(epoch)
	}
	if errors.Is(err, device.ErrMayLand) {
		e.may_land = 1
	}
	var lost *pg.RankLost
	var source *collectives.ErrSourceLost
	var step *ep.ErrPoisoned
	var mismatch *ep.ErrMismatch
	var own *givenUp
	switch {
	case errors.As(err, &own):
		e.peer, e.reason, e.on_all_ranks = C.int32_t(own.rank), C.uint32_t(own.reason), flag(own.everywhere)
	case errors.As(err, &lost):
		if inStep := (*ep.RankLost)(nil); errors.As(err, &inStep) { // a step's error may cover several of the group's losses
			lost = &pg.RankLost{Lost: inStep.Lost, Epoch: inStep.Epoch}
		}
		e.epoch, e.lost = C.uint64_t(lost.Epoch), bits(setOf(lost.Lost))
		if len(lost.Lost) == 1 {
			e.peer = C.int32_t(lost.Lost[0])
		}
	case errors.As(err, &source):
		e.peer, e.epoch = C.int32_t(source.Rank), C.uint64_t(source.Epoch)
	case errors.As(err, &step):
		e.peer = C.int32_t(step.Rank)
		e.reason, e.on_all_ranks = C.uint32_t(step.Reason), flag(step.OnAllRanks())
	case errors.As(err, &mismatch):
		e.peer = C.int32_t(mismatch.Rank)
		e.reason = C.uint32_t(ep.ReasonMismatch)
		put(e.field[:], mismatch.Field)
	case errors.Is(err, lanes.ErrFailed):
		e.reason = C.uint32_t(ep.ReasonInput)
	}
	text := strings.ReplaceAll(err.Error(), context.DeadlineExceeded.Error(), "timed out")
	var b *bug.Error
	if errors.As(err, &b) {
		text += ", in " + frames(b.Stack)
	}
	put(e.text[:], text)
	write(to, &e)
	return code
}

// put copies text into a C buffer, truncates it if necessary, and terminates it with NUL.
func put(to []C.char, text string) {
	b := array[byte](&to[0], len(to))
	b[copy(b[:len(b)-1], text)] = 0
}

func bits(s pg.Set) [C.SERRY_MAX_RANKS / 64]C.uint64_t {
	return *(*[C.SERRY_MAX_RANKS / 64]C.uint64_t)(unsafe.Pointer(&s))
}

func setOf(members []int) (s pg.Set) {
	for _, i := range members {
		s.Add(i)
	}
	return s
}

// broken holds the first panic, or nil. After a panic the library's state cannot be trusted, so the process joins no more worlds.
var broken atomic.Pointer[bug.Error]

func init() { bug.Handle(broke) }

// broke handles a panic. It records and prints the first one, and aborts all worlds of this process. The other ranks then continue without
// this one, and the program keeps running.
func broke(e *bug.Error) {
	if !broken.CompareAndSwap(nil, e) {
		return
	}
	fmt.Fprintf(os.Stderr, "%v\n\n%s", e, e.Stack)
	for _, w := range worlds.list() {
		w.Abort(e.Error())
	}
}

// caught recovers from a panic and reports it as an error. Functions that C calls defer it, so that no panic reaches C.
func caught(code *C.int, to *C.serry_error) {
	if r := recover(); r != nil {
		e := bug.Of(r)
		broke(e)
		*code = fail(to, e, nil, 0)
	}
}

// frames condenses a stack trace into one line, starting at the panic: "function (file:line) < caller (file:line) < ...".
func frames(stack []byte) string {
	var all []string
	lines := bytes.Split(stack, []byte("\n"))
	for i := 1; i+1 < len(lines); i += 2 {
		name, at := string(lines[i]), strings.TrimSpace(string(lines[i+1]))
		name = path.Base(name)
		if strings.HasPrefix(name, "panic(") {
			all = all[:0]
			continue
		}
		if end := strings.LastIndexByte(name, '('); end > 0 {
			name = name[:end]
		}
		at, _, _ = strings.Cut(path.Base(at), " ")
		all = append(all, name+" ("+at+")")
	}
	return strings.Join(all, " < ")
}
