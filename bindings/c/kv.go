//go:build linux && cgo

package main

// #include <stdlib.h>
// #include "calls.h"
import "C"

import (
	"context"
	"errors"
	"math"
	"strings"
	"time"
	"unsafe"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

var errKV = refuse(C.SERRY_ERR_HANDLE, "no such store client: it was closed, or never existed")

// These declarations fail to compile if the values in the header differ from those in Go.
var (
	_ [C.SERRY_KV_MAX_KEY]struct{}      = [store.MaxKey]struct{}{}
	_ [C.SERRY_KV_MAX_REPLICAS]struct{} = [store.MaxReplicas]struct{}{}
	_ [C.SERRY_KV_SOFT_PIN]struct{}     = [info.SoftPin]struct{}{}
	_ [C.SERRY_KV_HARD_PIN]struct{}     = [info.HardPin]struct{}{}
)

// kvCodes maps the store's errors to the codes of serry_kv.h and to those of Mooncake. The first match wins, because an error may wrap
// several of them.
var kvCodes = []struct {
	is       error
	code     C.int
	mooncake int64
}{
	{store.ErrNotFound, C.SERRY_ERR_NOT_FOUND, mooncakeNotFound},
	{store.ErrExists, C.SERRY_ERR_EXISTS, -705},
	{store.ErrLeased, C.SERRY_ERR_LEASED, -706},
	{store.ErrUncertain, C.SERRY_ERR_UNCERTAIN, mooncakeRPCFailed},
	{store.ErrNoSpace, C.SERRY_ERR_NO_SPACE, -200},
	{store.ErrTooLarge, C.SERRY_ERR_TOO_LARGE, -200},
	{store.ErrQuota, C.SERRY_ERR_QUOTA, -1700},
	{store.ErrTenant, C.SERRY_ERR_QUOTA, -1701},
	{store.ErrNoSegment, C.SERRY_ERR_ARGUMENT, -101},
	{store.ErrShortBuffer, C.SERRY_ERR_SHORT_BUFFER, mooncakeInvalid},
	{store.ErrInvalid, C.SERRY_ERR_ARGUMENT, mooncakeInvalid},
	{errKVHold, C.SERRY_ERR_HANDLE, mooncakeInvalid},
	{store.ErrClosed, C.SERRY_ERR_CLOSED, mooncakeInvalid},
	{store.ErrVersion, C.SERRY_ERR_VERSION, -300},
	{store.ErrChanged, C.SERRY_ERR_CHANGED, -707},
	{store.ErrCorrupt, C.SERRY_ERR_CORRUPT, -801},
	{store.ErrTransfer, C.SERRY_ERR_TRANSFER, -800},
	{store.ErrUnavailable, C.SERRY_ERR_UNAVAILABLE, mooncakeRPCFailed},
}

func kvCode(err error) C.int {
	if err == nil {
		return C.SERRY_OK
	}
	for _, c := range kvCodes {
		if errors.Is(err, c.is) {
			return c.code
		}
	}
	return outcome(nil, err)
}

// kvOutcome returns the code for err, which may be nil, and fills in the program's serry_error.
func kvOutcome(to *C.serry_error, err error) C.int {
	code := kvCode(err)
	if err == nil || to == nil {
		return code
	}
	return fail(to, &engineError{err, code}, nil, 0)
}

// kv is the object behind a serry_kv.
type kv struct {
	kvClient
	name, master *C.char
}

func kvConfigOf(c *C.serry_kv_config) (store.Config, error) {
	t, err := read(c.transport)
	if err != nil {
		return store.Config{}, err
	}
	transport, err := engineConfigOf(&t)
	cfg := store.Config{
		Master: C.GoString(c.master), Cluster: C.GoString(c.cluster), Tenant: C.GoString(c.tenant), Name: C.GoString(c.name),
		Memory: int64(c.memory), DiskDir: C.GoString(c.disk_dir), DiskBytes: int64(c.disk_bytes),
		Listen: transport.Listen, Links: transport.Links, Devices: transport.Devices, Secret: transport.Secret, TLS: transport.TLS,
		NoVerify: c.no_verify != 0, Timeout: time.Duration(c.timeout),
	}
	if c.engine != 0 {
		shared, missing := lookup[*engine](c.engine, errEngine)
		if missing != nil {
			return cfg, missing
		}
		cfg.Engine = shared.Engine
	}
	return cfg, err
}

//export goKVOpen
func goKVOpen(config C.kv_config_in, id *C.serry_kv, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	c, err := read(config)
	if err = first(err, given("serry_kv_open", "kv", id)); err != nil {
		return kvOutcome(e, err)
	}
	*id = 0
	cfg, err := kvConfigOf(&c)
	if err = first(err, prepareEngine()); err != nil {
		return kvOutcome(e, err)
	}
	x := &kv{}
	// cfg.Timeout limits each single wait. There is no overall deadline, because reading a large disk may take a long time.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if _, err := asking(cancel, func() (any, error) { return nil, x.open(ctx, cfg) }); err != nil {
		return kvOutcome(e, err)
	}
	x.name, x.master = C.CString(x.Name()), C.CString(x.MasterAddr())
	handle, err := x.owned.add(x)
	*id = C.serry_kv(handle)
	if err != nil {
		_ = x.close()
	}
	return kvOutcome(e, err)
}

func (x *kv) close() error {
	isFirst, err := x.kvClient.close()
	if isFirst {
		C.free(unsafe.Pointer(x.name))
		C.free(unsafe.Pointer(x.master))
	}
	return err
}

// withKV runs f on the client behind a handle. It reports f's error in e, and returns the error's code.
func withKV(id C.serry_kv, e *C.serry_error, f func(*kv) error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*kv](id, errKV)
	if err == nil {
		err = f(x)
	}
	return kvOutcome(e, err)
}

//export goKVClose
func goKVClose(id C.serry_kv, e *C.serry_error) C.int { return withKV(id, e, (*kv).close) }

//export goKVDescribe
func goKVDescribe(id C.serry_kv, to *C.serry_kv_info, e *C.serry_error) C.int {
	return withKV(id, e, func(x *kv) error {
		s := x.Stats()
		write(to, &C.serry_kv_info{
			connected: flag(x.Connected()), name: x.name, master: x.master,
			puts: C.uint64_t(s.Puts), put_bytes: C.uint64_t(s.PutBytes), gets: C.uint64_t(s.Gets), get_bytes: C.uint64_t(s.GetBytes),
			misses: C.uint64_t(s.Misses), disk_reads: C.uint64_t(s.DiskReads), failovers: C.uint64_t(s.Failovers),
		})
		return first(given("serry_kv_describe", "info", to), sized(to))
	})
}

//export goKVMountDisk
func goKVMountDisk(id C.serry_kv, path C.text_in, bytes C.uint64_t, e *C.serry_error) C.int {
	return withKV(id, e, func(x *kv) error {
		_, err := x.MountDisk(context.Background(), C.GoString(path), int64(bytes))
		return err
	})
}

//export goKVRegister
func goKVRegister(id C.serry_kv, address C.uintptr_t, bytes C.uint64_t, e *C.serry_error) C.int {
	return withKV(id, e, func(x *kv) error { return x.register(uint64(address), uint64(bytes)) })
}

//export goKVUnregister
func goKVUnregister(id C.serry_kv, address C.uintptr_t, e *C.serry_error) C.int {
	return withKV(id, e, func(x *kv) error { return x.unregister(uint64(address)) })
}

func kvOptionsOf(options C.kv_options_in) (o kvOptions, err error) {
	c, err := read(options)
	if err == nil && (c.flags&^(C.SERRY_KV_REPLACE|C.SERRY_KV_KEEP_LEASED) != 0 || c.pin > C.SERRY_KV_HARD_PIN) {
		err = refuse(C.SERRY_ERR_ARGUMENT, "serry_kv_options: unknown flags %#x or pin %d", c.flags, c.pin)
	}
	o.remove.KeepLeased = c.flags&C.SERRY_KV_KEEP_LEASED != 0
	o.put = store.PutOptions{
		Replace: c.flags&C.SERRY_KV_REPLACE != 0, Replicas: int(c.replicas), Pin: info.Pin(c.pin),
		PinTime: time.Duration(c.pin_time), SpaceWait: time.Duration(c.space_wait),
	}
	if c.preferred != nil {
		o.put.Preferred = strings.FieldsFunc(C.GoString(c.preferred), func(r rune) bool { return r == ',' })
	}
	return o, err
}

func kvKey(key unsafe.Pointer, bytes uint64) (string, error) {
	if key == nil && bytes != 0 || bytes > math.MaxUint32 {
		return "", refuse(C.SERRY_ERR_ARGUMENT, "a key of %d bytes at %p; want 1 to %d bytes", bytes, key, store.MaxKey)
	}
	return textAt(key, bytes), nil
}

//export goKVOne
func goKVOne(id C.serry_kv, op C.int, key C.bytes_in, keyBytes C.size_t, address C.uintptr_t, bytes C.uint64_t, options C.kv_options_in,
	size *C.uint64_t, e *C.serry_error,
) C.int {
	if size != nil {
		*size = 0
	}
	return withKV(id, e, func(x *kv) error {
		b := newKVBatch()
		defer b.free()
		o, err := kvOptionsOf(options)
		text, badKey := kvKey(unsafe.Pointer(key), uint64(keyBytes))
		item := b.add(text, 0)
		if err = first(err, badKey, b.addBuffer(uint64(address), uint64(bytes))); err != nil {
			return err
		}
		err = x.run(context.Background(), op, b, &o)
		if size != nil {
			*size = C.uint64_t(item.Size)
		}
		return err
	})
}

//export goKVRemoveMatching
func goKVRemoveMatching(id C.serry_kv, pattern C.text_in, options C.kv_options_in, removed *C.uint64_t, e *C.serry_error) C.int {
	return withKV(id, e, func(x *kv) error {
		o, err := kvOptionsOf(options)
		n := 0
		if err = first(err, given("serry_kv_remove_matching", "pattern", pattern)); err == nil {
			n, err = x.RemoveMatching(context.Background(), C.GoString(pattern), o.remove)
		}
		if removed != nil {
			*removed = C.uint64_t(n)
		}
		return err
	})
}

func (b *kvBatch) addItem(op C.int, c *C.serry_kv_item) error {
	key, err := kvKey(c.key, uint64(c.key_bytes))
	if err != nil {
		return err
	}
	if c.buffer_count > C.SERRY_MAX_BATCH || c.buffers == nil && c.buffer_count != 0 {
		return refuse(C.SERRY_ERR_ARGUMENT, "serry_kv_batch: an item has %d buffers at %p", c.buffer_count, c.buffers)
	}
	item := b.add(key, uint64(c.handle))
	item.Group = C.GoString(c.group)
	if op == C.SERRY_KV_BEGIN {
		item.Size = int64(c.bytes)
	}
	if c.offsets != nil {
		item.Offsets = array[int64](c.offsets, int(c.buffer_count))
	}
	for _, buffer := range array[[2]uint64](c.buffers, int(c.buffer_count)) {
		if err := b.addBuffer(buffer[0], buffer[1]); err != nil {
			return err
		}
	}
	return nil
}

//export goKVBatch
func goKVBatch(id C.serry_kv, op C.int, items *C.serry_kv_item, count C.size_t, options C.kv_options_in, e *C.serry_error) C.int {
	if count > C.SERRY_MAX_BATCH || items == nil && count != 0 {
		return kvOutcome(e, refuse(C.SERRY_ERR_ARGUMENT, "serry_kv_batch: %d items at %p; want at most %d", count, items, C.SERRY_MAX_BATCH))
	}
	all, ran := unsafe.Slice(items, count), false
	code := withKV(id, e, func(x *kv) error {
		b := newKVBatch()
		defer b.free()
		o, err := kvOptionsOf(options)
		for i := 0; i < len(all) && err == nil; i++ {
			err = b.addItem(op, &all[i])
		}
		if err != nil {
			return err
		}
		err, ran = x.run(context.Background(), op, b, &o), true
		for i := range all {
			all[i].code, all[i].bytes, all[i].handle = C.int32_t(kvCode(b.items[i].Err)), C.uint64_t(b.items[i].Size), C.uint64_t(b.handles[i])
		}
		return err
	})
	for i := 0; !ran && i < len(all); i++ {
		all[i].code = C.int32_t(code)
	}
	return code
}
