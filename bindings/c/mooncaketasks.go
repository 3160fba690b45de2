//go:build linux && cgo

package main

// #include <stdlib.h>
// #include <string.h>
// #include "calls.h"
// #include "transfer_engine/transfer_engine_c.h"
import "C"

import (
	"fmt"
	"math"
	"unsafe"

	"github.com/serry-project/serry/bindings/internal/mooncake"
	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/transfer"
)

// The functions in this file serve libtransfer_engine.so.

var errNull = fmt.Errorf("%w: a pointer is NULL", mooncake.ErrInvalid)

// mooncakeTasks is the object behind a batch ID from Mooncake's allocateBatchID.
type mooncakeTasks struct {
	*mooncake.Tasks
	engine *mooncakeEngine
}

func withTasks(id, batch C.uint64_t, call string, f func(*mooncakeTasks) error) C.int {
	return failedIf(withMooncake(id, call, func(x *mooncakeEngine) error {
		t, ok := get[*mooncakeTasks](uint64(batch))
		if !ok || t.engine != x {
			return fmt.Errorf("%w: the batch was freed, or is no result of this engine's allocateBatchID", mooncake.ErrInvalid)
		}
		return f(t)
	}))
}

func notificationOf(n *C.struct_notify_msg) *tcpproto.Notification {
	if n == nil {
		return nil
	}
	return &tcpproto.Notification{Name: C.GoString(n.name), Message: C.GoString(n.msg)}
}

//export goMooncakeAddress
func goMooncakeAddress(id C.uint64_t, text *C.char, capacity C.size_t) C.int {
	return failedIf(withMooncake(id, "getLocalIpAndPort", func(x *mooncakeEngine) error {
		address := x.Addr() + "\x00"
		if text == nil || uint64(capacity) < uint64(len(address)) {
			return fmt.Errorf("%w: %s needs a buffer of %d bytes", mooncake.ErrInvalid, x.Addr(), len(address))
		}
		copy(array[byte](text, len(address)), address)
		return nil
	}))
}

//export goMooncakeRegisterPrivate
func goMooncakeRegisterPrivate(id, address, size C.uint64_t) C.int {
	return memoryCode(withMooncake(id, "registerLocalMemory", func(x *mooncakeEngine) error {
		return x.RegisterPrivate(uint64(address), uint64(size))
	}))
}

//export goMooncakeSegment
func goMooncakeSegment(id C.uint64_t, name C.text_in) C.int32_t {
	number := 0
	err := withMooncake(id, "openSegment", func(x *mooncakeEngine) (err error) {
		number, err = x.OpenSegment(C.GoString(name))
		return ofPeer(C.GoString(name), err)
	})
	if err != nil {
		return mooncakeFailed
	}
	return C.int32_t(number)
}

//export goMooncakeNotify
func goMooncakeNotify(id, segment C.uint64_t, n *C.struct_notify_msg) C.int {
	return failedIf(withMooncake(id, "genNotifyInEngine", func(x *mooncakeEngine) error {
		peer, err := x.SegmentName(int64(segment))
		if err != nil {
			return err
		}
		return ofPeer(peer, x.Transfer(&mooncake.Batch{Peer: peer, Op: transfer.Write, Notification: notificationOf(n)}))
	}))
}

//export goMooncakeTakeNotifications
func goMooncakeTakeNotifications(id C.uint64_t, count *C.int) (list *C.struct_notify_msg) {
	_ = withMooncake(id, "getNotifsFromEngine", func(x *mooncakeEngine) error {
		all := x.Notifications()
		if len(all) == 0 {
			return nil
		}
		list, *count = (*C.struct_notify_msg)(C.malloc(C.size_t(len(all))*C.sizeof_struct_notify_msg)), C.int(len(all))
		out := unsafe.Slice(list, len(all))
		C.memset(unsafe.Pointer(list), 0, C.size_t(len(all))*C.sizeof_struct_notify_msg) // Go's write barrier reads the old pointers
		for i, n := range all {
			out[i].name, out[i].msg = C.CString(n.Name), C.CString(n.Message)
		}
		return nil
	})
	return list
}

//export goMooncakeTasksNew
func goMooncakeTasksNew(id C.uint64_t) C.uint64_t {
	var batch uint64
	_ = withMooncake(id, "allocateBatchID", func(x *mooncakeEngine) (err error) {
		batch, err = x.owned.add(&mooncakeTasks{x.NewTasks(), x})
		return err
	})
	return C.uint64_t(batch)
}

//export goMooncakeTasksSubmit
func goMooncakeTasksSubmit(id, batch C.uint64_t, first *C.struct_transfer_request, count C.size_t, n *C.struct_notify_msg) C.int {
	return withTasks(id, batch, "submitTransfer", func(t *mooncakeTasks) error {
		if first == nil && count > 0 {
			return errNull
		}
		return t.Submit(int(min(count, math.MaxInt32)), func(i int) mooncake.Task {
			r := (*C.struct_transfer_request)(unsafe.Add(unsafe.Pointer(first), i*C.sizeof_struct_transfer_request))
			local := *(*uintptr)(unsafe.Pointer(&r.source)) // it may be a GPU's address, so it is never a Go pointer
			return mooncake.Task{Op: int64(r.opcode), Segment: int64(r.target_id), Local: uint64(local), Remote: uint64(r.target_offset), Size: uint64(r.length)}
		}, notificationOf(n))
	})
}

var taskStatuses = [...]C.int{mooncake.Running: C.STATUS_WAITING, mooncake.Completed: C.STATUS_COMPLETED, mooncake.Failed: C.STATUS_FAILED}

//export goMooncakeTasksStatus
func goMooncakeTasksStatus(id, batch C.uint64_t, all C.int, task C.size_t, out *C.struct_transfer_status) C.int {
	state, size := mooncake.Failed, uint64(0)
	code := withTasks(id, batch, "getTransferStatus", func(t *mooncakeTasks) (err error) {
		switch {
		case out == nil:
			err = errNull
		case all != 0:
			state, size = t.Overall()
		default:
			state, size, err = t.State(uint64(task))
		}
		return err
	})
	if out != nil {
		*out = C.struct_transfer_status{status: taskStatuses[state]}
		if state == mooncake.Completed {
			out.transferred_bytes = C.uint64_t(size)
		}
	}
	return code
}

//export goMooncakeTasksFree
func goMooncakeTasksFree(id, batch C.uint64_t) C.int {
	state := mooncake.Completed
	code := withTasks(id, batch, "freeBatchID", func(t *mooncakeTasks) error {
		state, _ = t.Overall()
		t.engine.owned.remove(uint64(batch))
		return nil
	})
	if state == mooncake.Running {
		return C.BATCH_CLEANUP_DEFERRED
	}
	return code
}
