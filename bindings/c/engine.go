//go:build linux && cgo

package main

// #include <stdlib.h>
// #include "calls.h"
import "C"

import (
	"context"
	"crypto/tls"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"
	"unsafe"

	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/transfer"
)

// engineTimeout is the default timeout of the calls that open an engine or talk to a peer.
const engineTimeout = 30 * time.Second

var (
	errEngine        = refuse(C.SERRY_ERR_HANDLE, "no such engine: it was closed, or never existed")
	errPeer          = refuse(C.SERRY_ERR_HANDLE, "no such peer: it was freed, its engine was closed, or it never existed")
	errBatch         = refuse(C.SERRY_ERR_HANDLE, "no such batch: it was freed, its engine was closed, or it never existed")
	errEngineHandles = refuse(C.SERRY_ERR_SYSTEM, "too many handles: free peers and batches")
)

// These declarations fail to compile if the limits in the header differ from those in Go.
var (
	_ [C.SERRY_MAX_BATCH]struct{}        = [transfer.MaxBatch]struct{}{}
	_ [C.SERRY_MAX_NOTIFICATION]struct{} = [transfer.MaxNotification]struct{}{}
)

// engineCodes maps the errors of package transfer to C codes. The first match wins, because an error may wrap several of them.
var engineCodes = []struct {
	is   error
	code C.int
}{
	{transfer.ErrInvalid, C.SERRY_ERR_ARGUMENT},
	{metadata.ErrURL, C.SERRY_ERR_ARGUMENT},
	{transfer.ErrKey, C.SERRY_ERR_KEY},
	{transfer.ErrRange, C.SERRY_ERR_RANGE},
	{transfer.ErrAccess, C.SERRY_ERR_ACCESS},
	{transfer.ErrProtocol, C.SERRY_ERR_PROTOCOL},
	{transfer.ErrNameTaken, C.SERRY_ERR_NAME_TAKEN},
	{transfer.ErrTimeout, C.SERRY_ERR_TIMEOUT},
	{transfer.ErrCanceled, C.SERRY_ERR_CANCELED},
	{transfer.ErrPeerLost, C.SERRY_ERR_PEER_LOST},
	{transfer.ErrClosed, C.SERRY_ERR_CLOSED},
}

// engineError attaches a C code to an error, which overrides the usual mapping in codeOf. The same cause can have different codes in an
// engine's error and in a group's.
type engineError struct {
	error
	code C.int
}

func (e *engineError) Unwrap() error { return e.error }

// outcome returns the code for err, which may be nil, and fills in the program's serry_error.
func outcome(to *C.serry_error, err error) C.int {
	if err == nil {
		return C.SERRY_OK
	}
	for _, c := range engineCodes {
		if errors.Is(err, c.is) {
			return fail(to, &engineError{err, c.code}, nil, 0)
		}
	}
	return fail(to, err, nil, 0)
}

// endpointOwner is an engine whose listeners a world can share.
type endpointOwner interface{ Endpoint() *endpoint.Endpoint }

// owned is the set of handles that become invalid when their engine or store client is closed. It is safe for concurrent use.
type owned struct {
	mu     sync.Mutex
	all    map[uint64]bool
	closed bool
}

func (o *owned) add(thing any) (uint64, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.closed {
		return 0, errEngine
	}
	id := handles.add(thing)
	if id == 0 {
		return 0, errEngineHandles
	}
	if o.all == nil {
		o.all = map[uint64]bool{}
	}
	o.all[id] = true
	return id, nil
}

// remove invalidates a handle, and reports whether it belonged to this set.
func (o *owned) remove(id uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	ours := o.all[id]
	delete(o.all, id)
	return ours && handles.remove(id)
}

// close invalidates all handles in the set, and reports whether this is the first call.
func (o *owned) close() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for id := range o.all {
		handles.remove(id)
	}
	was := o.closed
	o.all, o.closed = nil, true
	return !was
}

// engine is the object behind a serry_engine handle. It owns the C strings name and address, and frees them when it is closed.
type engine struct {
	*transfer.Engine
	owned         owned
	name, address *C.char
}

// lookup returns the object of type T behind a handle. If there is none, it returns the error that was passed as missing.
func lookup[T any](id C.uint64_t, missing error) (T, error) {
	thing, ok := get[T](uint64(id))
	if !ok {
		return thing, missing
	}
	return thing, nil
}

// prepareEngine does the process-wide setup that a new engine needs, which includes rereading the environment. It fails after an earlier
// panic.
func prepareEngine() error {
	if b := broken.Load(); b != nil {
		return b
	}
	knob.From(environment())
	settle()
	return nil
}

func engineConfigOf(c *C.serry_engine_config) (cfg transfer.Config, err error) {
	cfg = transfer.Config{
		Name: C.GoString(c.name), Metadata: C.GoString(c.metadata), Secret: C.GoString(c.secret), MetricsAddr: C.GoString(c.metrics),
		Listen:  strings.FieldsFunc(C.GoString(c.listen), func(r rune) bool { return r == ',' || r == ' ' }),
		Devices: C.GoString(c.devices), Timeout: time.Duration(c.timeout), NoChecksum: c.no_checksum != 0,
	}
	if c.only_tcp != 0 {
		cfg.Links = "tcp"
	} else if c.only_rdma != 0 {
		cfg.Links = "rdma"
	}
	if c.tls_cert != nil || c.tls_key != nil || c.tls_ca != nil {
		cfg.TLS, err = mutualTLS(C.GoString(c.tls_cert), C.GoString(c.tls_key), C.GoString(c.tls_ca))
	}
	return cfg, err
}

func mutualTLS(certFile, keyFile, caFile string) (*tls.Config, error) {
	if slices.Contains([]string{certFile, keyFile, caFile}, "") {
		return nil, refuse(C.SERRY_ERR_ARGUMENT, "TLS needs all of tls_cert, tls_key and tls_ca")
	}
	files, err := keyfile.OpenTLS(certFile, keyFile, caFile, nil)
	if err != nil {
		return nil, refuse(C.SERRY_ERR_ARGUMENT, "tls_cert, tls_key and tls_ca: %v", err)
	}
	return files.Mutual(), nil
}

// bounded runs f with a timeout, and cancels it early if the program's interrupt callback asks for that.
func bounded[T any](timeout time.Duration, f func(context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if check.Load() == nil {
		return f(ctx)
	}
	return asking(cancel, func() (T, error) { return f(ctx) })
}

//export goEngineOpen
func goEngineOpen(config C.engine_config_in, timeout C.int64_t, id *C.serry_engine, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	c, err := read(config)
	if err = first(err, given("serry_engine_open", "engine", id)); err != nil {
		return outcome(e, err)
	}
	*id = 0
	cfg, err := engineConfigOf(&c)
	if err = first(err, prepareEngine()); err != nil {
		return outcome(e, err)
	}
	opened, err := bounded(timeoutOr(timeout, engineTimeout), func(ctx context.Context) (*transfer.Engine, error) { return transfer.Open(ctx, cfg) })
	if err != nil {
		return outcome(e, err)
	}
	x := &engine{Engine: opened, name: C.CString(opened.Name()), address: C.CString(opened.Addr())}
	handle, err := x.owned.add(x)
	*id = C.serry_engine(handle)
	if err != nil {
		_ = x.close()
	}
	return outcome(e, err)
}

func (x *engine) close() error {
	err := x.Close()
	if x.owned.close() {
		C.free(unsafe.Pointer(x.name))
		C.free(unsafe.Pointer(x.address))
	}
	return err
}

//export goEngineClose
func goEngineClose(id C.serry_engine, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*engine](id, errEngine)
	if err == nil {
		err = x.close()
	}
	return outcome(e, err)
}

//export goEngineDescribe
func goEngineDescribe(id C.serry_engine, info *C.serry_engine_info, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*engine](id, errEngine)
	if err = first(err, given("serry_engine_describe", "info", info), sized(info)); err == nil {
		write(info, &C.serry_engine_info{name: x.name, address: x.address})
	}
	return outcome(e, err)
}

// maxBytes is larger than any range that a process can map.
const maxBytes = 1 << 56

// bytesAt returns a slice over the program's memory. ok is false if the pointer and the length cannot describe a valid range.
func bytesAt(data unsafe.Pointer, bytes C.uint64_t) (b []byte, ok bool) {
	if data == nil && bytes != 0 || bytes > maxBytes || uintptr(data)+uintptr(bytes) < uintptr(data) {
		return nil, false
	}
	return unsafe.Slice((*byte)(data), bytes), true
}

func badRange(what string, data unsafe.Pointer, bytes C.uint64_t) error {
	return refuse(C.SERRY_ERR_ARGUMENT, "%s: %d bytes at %p is not a range of memory", what, bytes, data)
}

func keyFromC(k C.serry_key) transfer.Key {
	return transfer.Key{ID: uint64(k.id), Secret: uint64(k.secret)}
}

func keyToC(k transfer.Key) C.serry_key {
	return C.serry_key{id: C.uint64_t(k.ID), secret: C.uint64_t(k.Secret)}
}

//export goEngineRegister
func goEngineRegister(id C.serry_engine, memory C.memory_in, key *C.serry_key, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*engine](id, errEngine)
	m, unsized := read(memory)
	if err = first(err, unsized, given("serry_engine_register", "memory", memory), given("serry_engine_register", "key", key)); err != nil {
		return outcome(e, err)
	}
	b, ok := bytesAt(m.data, m.bytes)
	if !ok {
		return outcome(e, badRange("serry_engine_register", m.data, m.bytes))
	}
	if m.flags&^(C.SERRY_READ_ONLY|C.SERRY_LISTED) != 0 {
		return outcome(e, refuse(C.SERRY_ERR_ARGUMENT, "serry_engine_register: unknown flags %#x", m.flags))
	}
	k, err := x.Register(b, transfer.RegionOptions{Name: C.GoString(m.name), ReadOnly: m.flags&C.SERRY_READ_ONLY != 0, Listed: m.flags&C.SERRY_LISTED != 0})
	*key = keyToC(k)
	return outcome(e, err)
}

//export goEngineUnregister
func goEngineUnregister(id C.serry_engine, key C.key_in, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*engine](id, errEngine)
	if err = first(err, given("serry_engine_unregister", "key", key)); err == nil {
		err = x.Unregister(keyFromC(*key))
	}
	return outcome(e, err)
}

//export goEngineNotification
func goEngineNotification(id C.serry_engine, timeout C.int64_t, to *C.serry_notification, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	x, err := lookup[*engine](id, errEngine)
	if err = first(err, given("serry_engine_notification", "notification", to), sized(to)); err != nil {
		return outcome(e, err)
	}
	wait := timeoutOr(timeout, eventTimeout)
	if timeout < 0 {
		wait = 0
	}
	n, err := bounded(wait, x.Notification)
	if err != nil {
		return outcome(e, err)
	}
	block := C.CBytes(append(append(n.Message[:len(n.Message):len(n.Message)], n.From...), 0))
	write(to, &C.serry_notification{bytes: C.uint32_t(len(n.Message)), message: block, from: (*C.char)(unsafe.Add(block, len(n.Message)))})
	return C.SERRY_OK
}
