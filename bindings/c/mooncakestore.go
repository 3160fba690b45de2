//go:build linux && cgo

package main

// #include "calls.h"
// #include "mooncake.h"
import "C"

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/serry-project/serry/bindings/internal/mooncake"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/transfer"
)

// Return codes of Mooncake's store. kvCodes has the others.
const (
	mooncakeInvalid   = -600
	mooncakeNotFound  = -704
	mooncakeRPCFailed = -900
)

// mooncakeSpaceWait is how long a put waits for eviction to free space. It is short, because Mooncake's callers expect a prompt error -200
// (no space), and then back off.
const mooncakeSpaceWait = 3 * time.Second

// mooncakeStoreConfig holds the arguments of MooncakeDistributedStore.setup.
type mooncakeStoreConfig struct {
	Hostname, Protocol, Devices string
	Master, Cluster, Tenant     string
	Name                        string // the name of the client's segments; by default derived from Hostname
	Memory                      int64
	Disks                       []mooncakeDisk
	Timeout                     int      // in milliseconds; 0 selects MC_RPC_TIMEOUT_MS
	Preferred                   []string // the preferred segments of puts that name none
}

// mooncakeDisk is a directory that the client contributes as a disk segment.
type mooncakeDisk struct {
	Path  string
	Bytes int64
	Bad   bool // its directory could not be made or locked; such disks come last
}

// mooncakeStore is the object behind the handle of a MooncakeDistributedStore.
type mooncakeStore struct {
	kvClient
	log       *slog.Logger
	engine    *transfer.Engine // the store's own engine; nil if it shares a mooncakeEngine's
	preferred []string
	outage    *outage

	// The times at which a failure was last logged. Invalid arguments use the second entry, so that the errors of a full pool do not hide
	// them.
	loggedAt [2]atomic.Int64
	unlogged atomic.Int64 // the number of failures skipped since the last log line
}

func mooncakeCode(err error) int64 {
	if err == nil {
		return 0
	}
	if errors.Is(err, context.Canceled) { // only an outage cancels a call
		return mooncakeRPCFailed
	}
	for _, c := range kvCodes {
		if errors.Is(err, c.is) {
			return c.mooncake
		}
	}
	return mooncakeFailed
}

//export goMooncakeStoreOpen
func goMooncakeStoreOpen(config C.text_in, shared C.uint64_t) (handle C.int64_t) {
	handle = mooncakeFailed
	defer caught(new(C.int), nil)
	var c mooncakeStoreConfig
	err := first(prepareEngine(), json.Unmarshal([]byte(C.GoString(config)), &c))
	x := &mooncakeStore{log: mooncakeLog(), preferred: c.Preferred}
	if err == nil && strings.EqualFold(strings.TrimSpace(c.Protocol), "cxl") {
		err = x.setupCXL(c, shared)
	} else if err == nil {
		err = x.setup(c, shared)
	}
	if err == nil {
		x.outage = watchForOutages(x.Silence)
		var id uint64
		if id, err = x.owned.add(x); err == nil {
			return C.int64_t(id)
		}
	}
	_ = x.shut()
	x.log.Error("mooncake.store: setup failed", "local_hostname", c.Hostname, "err", err)
	return C.int64_t(mooncakeCode(err))
}

func (x *mooncakeStore) setup(c mooncakeStoreConfig, shared C.uint64_t) error {
	milliseconds, err := knob.MCRPCTimeout.Get()
	if err != nil {
		x.log.Warn("ignoring an invalid variable", "err", err)
		milliseconds = 0
	}
	milliseconds = cmp.Or(c.Timeout, milliseconds)
	cfg := store.Config{
		Master: c.Master, Tenant: c.Tenant, Memory: c.Memory,
		Timeout: time.Duration(milliseconds) * time.Millisecond, Log: x.log,
	}
	if c.Master == "" && len(c.Disks) > 0 && !c.Disks[0].Bad { // the embedded master keeps its state on the first disk
		cfg.DiskDir, cfg.DiskBytes, c.Disks = c.Disks[0].Path, c.Disks[0].Bytes, c.Disks[1:]
	}
	cfg.Cluster, _ = knob.MCStoreCluster.Get()
	cfg.Cluster = cmp.Or(c.Cluster, cfg.Cluster)
	if _, named, _ := knob.MCStoreCluster.Lookup(); c.Cluster == "" && !named {
		cfg.FallbackCluster = "default" // the default cluster of `serry master`
	}
	if shared != 0 {
		e, err := lookup[*mooncakeEngine](shared, fmt.Errorf("%w: the engine has been closed", store.ErrInvalid))
		if err != nil {
			return err
		}
		cfg.Engine, cfg.Name = e.Native(), e.Name()
		return x.join(cfg, c.Disks)
	}
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	engine := mooncake.Config{Name: c.Hostname, Protocol: c.Protocol, Devices: c.Devices, Log: x.log}
	if x.engine, cfg.Name, err = mooncake.OpenForStore(ctx, engine, c.Master); err != nil {
		return err
	}
	cfg.Engine, cfg.Name = x.engine, cmp.Or(c.Name, cfg.Name)
	return x.join(cfg, c.Disks)
}

// join opens the client and mounts its disks. Mooncake's master needs no persistent volume, so such deployments lose the master's state
// whenever they replace it, and the new master refuses the old disks. The inference engine must still start, so join skips a refused disk,
// as it skips a failed one.
func (x *mooncakeStore) join(cfg store.Config, disks []mooncakeDisk) error {
	if err := x.open(context.Background(), cfg); err != nil {
		return err
	}
	for _, d := range disks {
		_, err := x.MountDisk(context.Background(), d.Path, d.Bytes)
		if errors.Is(err, store.ErrUnknownDisk) {
			x.log.Warn("mooncake.store: starting without an SSD, which is left as it is; to use it again, do as follows and restart this process",
				"reason", err)
		} else if errors.Is(err, store.ErrDiskFailed) {
			x.log.Warn("mooncake.store: starting without an SSD; repair it or correct ssd_offload_path, and restart this process", "reason", err)
		} else if err != nil {
			return err
		}
	}
	return nil
}

// setupCXL contributes the DAX device of MC_CXL_DEV_PATH in place of global_segment_size. All of Mooncake's clients name the same device,
// so a client contributes nothing if another one already owns it.
func (x *mooncakeStore) setupCXL(c mooncakeStoreConfig, shared C.uint64_t) error {
	path, _ := knob.MCCXLPath.Get()
	size, err := knob.MCCXLSize.Get()
	if err == nil && path == "" {
		err = errors.New("the protocol cxl needs MC_CXL_DEV_PATH, such as /dev/dax0.0")
	}
	if err != nil {
		return fmt.Errorf("%w: %w", store.ErrInvalid, err)
	}
	c.Protocol, c.Memory = "", 0
	if err := x.setup(c, shared); err != nil {
		return err
	}
	_, err = x.MountFile(context.Background(), path, size)
	if errors.Is(err, store.ErrOwned) {
		x.log.Warn("mooncake.store: this client contributes no memory", "reason", err)
		return nil
	}
	return err
}

// shut closes the store. It returns the error of a loss of hard pins, which the client has logged.
func (x *mooncakeStore) shut() (lost error) {
	if x.outage != nil {
		x.outage.stop()
	}
	if x.Client != nil {
		_, err := x.close()
		if errors.Is(err, store.ErrPinsLost) {
			lost = err
		} else if err != nil {
			x.log.Warn("mooncake.store: close", "err", err)
		}
	}
	if x.engine != nil {
		_ = x.engine.Close()
	}
	return lost
}

//export goMooncakeStoreClose
func goMooncakeStoreClose(id C.uint64_t) (code C.int) {
	defer caught(new(C.int), nil)
	if x, ok := get[*mooncakeStore](uint64(id)); ok {
		code = C.int(mooncakeCode(x.shut()))
	}
	return code
}

// withMooncakeStore runs f on the store behind a handle, and returns Mooncake's code for its error.
func withMooncakeStore(id C.uint64_t, f func(*mooncakeStore) error) (code int64) {
	x, ok := get[*mooncakeStore](uint64(id))
	if !ok {
		mooncakeLog().Error("mooncake.store: the store has been closed")
		return mooncakeInvalid
	}
	defer func() {
		if r := recover(); r != nil {
			broke(bug.Of(r))
			code = mooncakeFailed
		}
	}()
	err := f(x)
	x.report(err)
	return mooncakeCode(err)
}

// ordinary reports whether err is nil or a normal answer of the store, which is not worth logging.
func ordinary(err error) bool {
	return err == nil || errors.Is(err, store.ErrNotFound) || errors.Is(err, store.ErrExists) || errors.Is(err, store.ErrLeased)
}

// report logs an error, unless it is an ordinary answer. An error may recur in every call, so logging is limited to once a second.
func (x *mooncakeStore) report(err error) {
	if ordinary(err) {
		return
	}
	if errors.Is(err, context.Canceled) {
		err = fmt.Errorf("%w (%w)", errMasterLost, err)
	}
	code := mooncakeCode(err)
	loggedAt := &x.loggedAt[0]
	if code == mooncakeInvalid {
		loggedAt = &x.loggedAt[1]
	}
	last, now := loggedAt.Load(), host.Nanotime()
	if last != 0 && now-last < int64(time.Second) || !loggedAt.CompareAndSwap(last, now) {
		x.unlogged.Add(1)
		return
	}
	x.log.Error("mooncake.store: a call failed", "code", code, "err", err, "earlier_failures_not_logged", x.unlogged.Swap(0))
}

// options decodes the options that Python has packed, which may be NULL. They are six 64-bit words, followed by the names of the preferred
// segments, separated by NUL.
func (x *mooncakeStore) options(packed C.bytes_in) (o kvOptions) {
	o.put = store.PutOptions{Preferred: x.preferred, SpaceWait: mooncakeSpaceWait}
	if packed == nil {
		return o
	}
	var words [6]uint64
	copyBytes(unsafe.Pointer(&words), unsafe.Pointer(packed), unsafe.Sizeof(words))
	o.put.Replace, o.remove.KeepLeased = words[0]&C.SERRY_KV_REPLACE != 0, words[0]&C.SERRY_KV_KEEP_LEASED != 0
	o.put.Replicas, o.put.DeviceReplicas = int(min(words[1], store.MaxReplicas)), int(min(words[2], store.MaxReplicas))
	o.put.Pin, o.put.PinTime = info.Pin(words[3]), time.Duration(words[4])*time.Millisecond
	if words[5] > 0 {
		o.put.Preferred = strings.Split(textAt(unsafe.Add(unsafe.Pointer(packed), unsafe.Sizeof(words)), words[5]-1), "\x00")
	}
	return o
}

// apply runs a batch and writes Mooncake's result for each item.
func (x *mooncakeStore) apply(op C.int, b *kvBatch, options C.bytes_in, results []int64) {
	ctx, o := x.outage.context(), x.options(options)
	var err error
	freesHandles := op == C.SERRY_KV_RELEASE || op == C.SERRY_KV_COMMIT || op == C.SERRY_KV_ABORT
	switch {
	case ctx.Err() != nil && !freesHandles: // handles must be freed even in an outage
		err = b.fail(errMasterLost)
	case op == C.SERRY_MOONCAKE_NAME_PROMPT:
		err = x.NamePrompt(ctx, b.items)
	default:
		err = x.run(ctx, op, b, &o)
	}
	for i := range b.items {
		item := &b.items[i]
		results[i] = mooncakeResult(op, item)
		if item.Err != nil && ordinary(err) && !ordinary(item.Err) {
			err = fmt.Errorf("%.200q: %w", item.Key, item.Err)
		}
	}
	x.report(err)
}

// mooncakeResult returns Mooncake's result for an item: a size or 0 on success, and otherwise a negative code.
func mooncakeResult(op C.int, item *store.Item) int64 {
	switch {
	case item.Err == store.ErrNotFound:
		return mooncakeNotFound
	case item.Err == nil && item.Offsets != nil:
		n := 0
		for _, b := range item.Buffers {
			n += len(b)
		}
		return int64(n)
	case item.Err == nil && (op == C.SERRY_KV_GET || op == C.SERRY_KV_EXISTS || op == C.SERRY_KV_PROBE || op == C.SERRY_KV_PREFETCH ||
		op == C.SERRY_KV_LEASE):
		return item.Size
	case op == C.SERRY_KV_PUT || op == C.SERRY_KV_COMMIT:
		if errors.Is(item.Err, store.ErrExists) {
			return 0
		}
	case op != C.SERRY_KV_BEGIN && (item.Key == "" || len(item.Key) > store.MaxKey):
		return mooncakeCode(store.ErrNotFound)
	}
	return mooncakeCode(item.Err)
}

//export goMooncakeStoreOne
func goMooncakeStoreOne(id C.uint64_t, op C.int, key C.bytes_in, keyBytes C.size_t, address C.uintptr_t, bytes C.uint64_t, options C.bytes_in,
	handle *C.uint64_t,
) C.int64_t {
	var result [1]int64
	code := withMooncakeStore(id, func(x *mooncakeStore) error {
		b := newKVBatch()
		defer b.free()
		b.add(textAt(unsafe.Pointer(key), uint64(keyBytes)), 0)
		if handle != nil {
			b.handles[0] = uint64(*handle)
		}
		if err := b.addBuffer(uint64(address), uint64(bytes)); err != nil {
			return err
		}
		x.apply(op, b, options, result[:])
		if handle != nil {
			if op == C.SERRY_KV_GET {
				_ = x.run(context.Background(), C.SERRY_KV_RELEASE, b, nil)
			}
			*handle = C.uint64_t(b.handles[0])
		}
		return nil
	})
	return C.int64_t(cmp.Or(code, result[0]))
}

func wordAt(column *C.uint64_t, i uint64) *uint64 {
	return (*uint64)(unsafe.Add(unsafe.Pointer(column), 8*i))
}

// addColumns appends the items of a batch from Python, which has checked the lengths of its columns.
func (b *kvBatch) addColumns(op C.int, c *C.serry_mooncake_columns) error {
	var keyAt, groupAt, bufferAt uint64
	for i := range uint64(c.count) {
		n := *wordAt(c.key_bytes, i)
		item := b.add(textAt(unsafe.Add(unsafe.Pointer(c.keys), keyAt), n), 0)
		keyAt += n
		if c.handles != nil {
			b.handles[i] = *wordAt(c.handles, i)
		}
		if c.groups != nil {
			n = *wordAt(c.group_bytes, i)
			item.Group, groupAt = textAt(unsafe.Add(unsafe.Pointer(c.groups), groupAt), n), groupAt+n
		}
		if op == C.SERRY_KV_BEGIN {
			item.Size = int64(*wordAt(c.sizes, i))
		}
		if c.addresses == nil {
			continue
		}
		n = 1
		if c.buffer_counts != nil {
			n = *wordAt(c.buffer_counts, i)
		}
		if c.offsets != nil {
			item.Offsets = array[int64](wordAt(c.offsets, bufferAt), int(n))
		}
		for end := bufferAt + n; bufferAt < end; bufferAt++ {
			if err := b.addBuffer(*wordAt(c.addresses, bufferAt), *wordAt(c.sizes, bufferAt)); err != nil {
				return err
			}
		}
	}
	return nil
}

//export goMooncakeStoreBatch
func goMooncakeStoreBatch(id C.uint64_t, op C.int, c *C.serry_mooncake_columns, options C.bytes_in) C.int {
	return C.int(withMooncakeStore(id, func(x *mooncakeStore) error {
		b := newKVBatch()
		defer b.free()
		if err := b.addColumns(op, c); err != nil {
			return err
		}
		x.apply(op, b, options, array[int64](c.results, int(c.count)))
		if c.handles != nil {
			copy(array[uint64](c.handles, int(c.count)), b.handles)
		}
		return nil
	}))
}

//export goMooncakeStoreKeys
func goMooncakeStoreKeys(id C.uint64_t, op C.int, keys C.bytes_in, keyBytes, count C.size_t, options C.bytes_in, to *C.int64_t) C.int {
	b, results := newKVBatch(), array[int64](to, int(count))
	defer b.free()
	for key := range strings.SplitSeq(textAt(unsafe.Pointer(keys), uint64(keyBytes)), "\x00") {
		b.add(key, 0)
	}
	if len(b.items) != len(results) {
		return 1
	}
	return C.int(withMooncakeStore(id, func(x *mooncakeStore) error {
		x.apply(op, b, options, results)
		for i := 0; i < len(results) && op != C.SERRY_KV_REMOVE; i++ {
			results[i] = min(results[i], 1)
			if results[i] == mooncakeNotFound {
				results[i] = 0
			}
		}
		return nil
	}))
}
