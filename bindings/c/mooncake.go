//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"github.com/serry-project/serry/bindings/internal/mooncake"
	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/transfer"
)

// Mooncake's return codes.
const (
	mooncakeFailed        = -1
	mooncakeNotRegistered = -3
	mooncakeOverlap       = -7
	mooncakeSocket        = -102

	statusRunning  = 0
	statusDone     = 1
	statusTimedOut = -2
)

// mooncakeEngine is the object behind the handle of a Mooncake TransferEngine. It owns the handles of its batches.
type mooncakeEngine struct {
	*mooncake.Engine
	log   *slog.Logger
	owned owned
}

// mooncakeBatch is a transfer that runs in the background.
type mooncakeBatch struct {
	peer string
	*mooncake.Pending
}

// mooncakeLog writes to stderr at the level of SERRY_LOG, or else of MC_LOG_LEVEL.
func mooncakeLog() *slog.Logger {
	name, set, _ := knob.Log.Lookup()
	if theirs, _ := knob.MCLogLevel.Get(); !set && theirs != "" {
		name = theirs
	}
	if name == "off" {
		return slog.New(slog.DiscardHandler)
	}
	level := slog.LevelWarn
	_ = level.UnmarshalText([]byte(name))
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: level}))
}

// withMooncake runs f on the engine behind a handle. If that fails, it logs the reason and returns it.
func withMooncake(id C.uint64_t, call string, f func(*mooncakeEngine) error) (err error) {
	x, err := lookup[*mooncakeEngine](id, errEngine)
	if err != nil {
		mooncakeLog().Error("mooncake.engine: " + call + " failed: the engine is not initialized, or has been closed")
		return err
	}
	defer func() {
		if r := recover(); r != nil {
			b := bug.Of(r)
			broke(b)
			err = b
		}
		if err != nil {
			x.log.Error("mooncake.engine: "+call+" failed", "engine", x.Name(), "err", err)
		}
	}()
	return f(x)
}

func failedIf(err error) C.int {
	if err != nil {
		return mooncakeFailed
	}
	return 0
}

//export goMooncakeOpen
func goMooncakeOpen(name, metadata, protocol, devices C.text_in, id *C.uint64_t, port *C.int) (code C.int) {
	code = mooncakeFailed
	defer caught(new(C.int), nil)
	err := prepareEngine()
	x := &mooncakeEngine{log: mooncakeLog()}
	if err == nil {
		x.Engine, err = mooncake.Open(mooncake.Config{
			Name: C.GoString(name), Metadata: C.GoString(metadata), Protocol: C.GoString(protocol), Devices: C.GoString(devices), Log: x.log,
		})
	}
	if err == nil {
		var handle uint64
		if handle, err = x.owned.add(x); err != nil {
			x.Close()
		}
		*id, *port = C.uint64_t(handle), C.int(x.Port())
	}
	if err != nil {
		x.log.Error("mooncake.engine: initialize failed", "name", C.GoString(name), "err", err)
	}
	return failedIf(err)
}

//export goMooncakeClose
func goMooncakeClose(id C.uint64_t) {
	_ = withMooncake(id, "close", func(x *mooncakeEngine) error {
		x.Close()
		x.owned.close()
		return nil
	})
}

func memoryCode(err error) C.int {
	switch {
	case errors.Is(err, mooncake.ErrOverlap):
		return mooncakeOverlap
	case errors.Is(err, mooncake.ErrNotRegistered):
		return mooncakeNotRegistered
	}
	return failedIf(err)
}

//export goMooncakeRegister
func goMooncakeRegister(id C.uint64_t, addresses, sizes C.words_in, count C.size_t) C.int {
	return memoryCode(withMooncake(id, "register_memory", func(x *mooncakeEngine) error {
		return x.Register(array[uint64](addresses, int(count)), array[uint64](sizes, int(count)))
	}))
}

//export goMooncakeUnregister
func goMooncakeUnregister(id C.uint64_t, addresses C.words_in, count C.size_t) C.int {
	return memoryCode(withMooncake(id, "unregister_memory", func(x *mooncakeEngine) error {
		return x.Unregister(array[uint64](addresses, int(count)))
	}))
}

// ofPeer adds a peer's name to err, which may be nil.
func ofPeer(name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("peer %s: %w", name, err)
}

//export goMooncakeTransfer
func goMooncakeTransfer(id C.uint64_t, name C.text_in, op C.int, entries C.words_in, count C.size_t, notification C.text_in, to *C.uint64_t, stream C.uintptr_t) C.int {
	return failedIf(withMooncake(id, "a transfer", func(x *mooncakeEngine) error {
		n := int(count)
		words := array[uint64](entries, 3*n)
		b := mooncake.Batch{Peer: C.GoString(name), Op: transfer.Read, Local: words[:n], Remote: words[n : 2*n], Sizes: words[2*n:], Stream: uintptr(stream)}
		if op == C.SERRY_WRITE {
			b.Op = transfer.Write
		}
		if notification != nil {
			b.Notification = new(tcpproto.Notification)
			if err := json.Unmarshal([]byte(C.GoString(notification)), b.Notification); err != nil {
				return err
			}
		}
		if to == nil {
			return ofPeer(b.Peer, x.Transfer(&b))
		}
		pending, err := x.Submit(&b)
		if err != nil {
			return ofPeer(b.Peer, err)
		}
		handle, err := x.owned.add(&mooncakeBatch{b.Peer, pending})
		*to = C.uint64_t(handle)
		if err != nil {
			_ = pending.Wait() // the caller gets no handle, so it could not learn when its memory is free
		}
		return err
	}))
}

//export goMooncakeStatus
func goMooncakeStatus(id, handle C.uint64_t, wait C.int) C.int {
	status := C.int(statusDone)
	err := withMooncake(id, "a transfer", func(x *mooncakeEngine) error {
		b, ok := get[*mooncakeBatch](uint64(handle))
		if !ok {
			return fmt.Errorf("there is no batch %d; an id is freed when its outcome has been returned", handle)
		}
		if wait == 0 && !b.Done() {
			status = statusRunning
			return nil
		}
		defer x.owned.remove(uint64(handle))
		return ofPeer(b.peer, b.Wait())
	})
	switch {
	case errors.Is(err, transfer.ErrTimeout), errors.Is(err, context.DeadlineExceeded):
		return statusTimedOut
	case err != nil:
		return mooncakeFailed
	}
	return status
}

//export goMooncakeFirstBuffer
func goMooncakeFirstBuffer(id C.uint64_t, name C.text_in) C.uint64_t {
	var address uint64
	_ = withMooncake(id, "get_first_buffer_address", func(x *mooncakeEngine) (err error) {
		address, err = x.FirstBuffer(C.GoString(name))
		return ofPeer(C.GoString(name), err)
	})
	return C.uint64_t(address)
}

//export goMooncakeAlloc
func goMooncakeAlloc(id C.uint64_t, n C.size_t) (address C.uintptr_t) {
	_ = withMooncake(id, "allocate_managed_buffer", func(x *mooncakeEngine) error {
		at, err := x.Allocate(uint64(n))
		address = C.uintptr_t(at)
		return err
	})
	return address
}

//export goMooncakeFree
func goMooncakeFree(id C.uint64_t, address C.uintptr_t) C.int {
	return failedIf(withMooncake(id, "free_managed_buffer", func(x *mooncakeEngine) error { return x.Free(uint64(address)) }))
}

//export goMooncakeCopy
func goMooncakeCopy(id C.uint64_t, to, from C.uintptr_t, n C.size_t) C.int {
	return failedIf(withMooncake(id, "copying bytes", func(*mooncakeEngine) error { return mooncake.Copy(uint64(to), uint64(from), int(n)) }))
}

//export goMooncakeBearPauses
func goMooncakeBearPauses(id C.uint64_t) C.int {
	return failedIf(withMooncake(id, "initialize", func(x *mooncakeEngine) error {
		x.BearPauses()
		return nil
	}))
}

//export goMooncakeProbe
func goMooncakeProbe(id C.uint64_t, name C.text_in) C.int {
	if withMooncake(id, "send_probe", func(x *mooncakeEngine) error { return ofPeer(C.GoString(name), x.Probe(C.GoString(name))) }) != nil {
		return mooncakeSocket
	}
	return 0
}

//export goMooncakeNotifications
func goMooncakeNotifications(id C.uint64_t) (list *C.char) {
	_ = withMooncake(id, "get_notifies", func(x *mooncakeEngine) error {
		all := x.Notifications()
		if len(all) == 0 {
			return nil
		}
		text, err := json.Marshal(all)
		if err == nil {
			list = C.CString(string(text))
		}
		return err
	})
	return list
}
