//go:build linux && cgo

package rdma

/*
#cgo noescape fabric_register
#cgo nocallback fabric_register
#cgo noescape fabric_register_gpu
#cgo nocallback fabric_register_gpu
#include "fabric.h"

struct fabric_library fabric;
*/
import "C"

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"

	"github.com/serry-project/serry/device"
)

var loadFabric = sync.OnceValue(func() error { return loadFabricFrom("libfabric.so.1") })

func loadFabricFrom(library string) error {
	f := &C.fabric
	err := loadLibrary(library, symbols{
		"fi_version": &f.fi_version, "fi_getinfo": &f.fi_getinfo, "fi_dupinfo": &f.fi_dupinfo, "fi_freeinfo": &f.fi_freeinfo,
		"fi_fabric": &f.fi_fabric, "fi_strerror": &f.fi_strerror,
	}, nil)
	if err != nil {
		return fmt.Errorf("%w; install libfabric, and on AWS add /opt/amazon/efa/lib to LD_LIBRARY_PATH", err)
	}
	return nil
}

// fabricVersion returns the version of the loaded library as major<<16 | minor.
func fabricVersion() uint32 { return uint32(C.fabric_version()) }

// fabricError is a positive error code of libfabric.
type fabricError C.int

func (e fabricError) Error() string { return C.GoString(C.fabric_error(C.int(e))) }

// fabricAdapter is a domain that a provider has listed. It holds no resource.
type fabricAdapter struct {
	provider, name string
	cfg            Config
	mrMode         C.int // the FI_MR_* mode bits that we support
}

// efaMemoryRules are the memory registration modes that EFA requires. Other providers need only some of them.
const efaMemoryRules = C.FI_MR_LOCAL | C.FI_MR_VIRT_ADDR | C.FI_MR_ALLOCATED | C.FI_MR_PROV_KEY

// dmabufVersion is the first version of libfabric that registers a DMA-BUF.
const dmabufVersion = 1<<16 | 20

// probeFabric lists the domains of a provider.
func probeFabric(cfg Config, provider string) (found []candidate, absent error) {
	if err := loadFabric(); err != nil {
		return nil, fmt.Errorf("cannot use the %s provider: %w", provider, err)
	}
	var list *C.struct_fi_info
	err := listFabric(provider, efaMemoryRules, &list)
	if err != nil {
		return nil, err
	}
	defer C.fabric_free_info(list)
	for info := list; info != nil; info = info.next {
		if name := deviceOf(info); name != "" && !slices.ContainsFunc(found, func(c candidate) bool { return c.device == name }) {
			found = append(found, candidate{device: name, number: 1, adapter: &fabricAdapter{provider, name, cfg, efaMemoryRules}})
		}
	}
	return found, fmt.Errorf("libfabric's %s provider cannot move 1 MiB in one request", provider)
}

func listFabric(provider string, mrMode C.int, list **C.struct_fi_info) error {
	text := C.CString(provider)
	defer C.free(unsafe.Pointer(text))
	version := min(fabricVersion(), 1<<16|18) // from 1.18 on, EFA uses the device's RDMA by default
	if mrMode&C.FI_MR_HMEM != 0 {
		version = min(fabricVersion(), dmabufVersion)
	}
	// The efa provider has two fabrics, whose protocols differ. Only some devices offer efa-direct, so all use efa. Old versions
	// have one fabric, and name it after the device's address.
	var name *C.char
	if provider == "efa" && fabricVersion() >= 1<<16|18 {
		name = text
	}
	if code := C.fabric_list(text, name, C.uint32_t(version), mrMode, list); code != 0 {
		return fmt.Errorf("libfabric has no provider %q with reliable reads and writes (%w); see fi_info -l, and give a container /dev/infiniband",
			provider, fabricError(-code))
	}
	return nil
}

// deviceOf returns the name of an entry's device, or "" if the entry is of no use.
func deviceOf(info *C.struct_fi_info) string {
	if info.ep_attr.max_msg_size < 1<<20 {
		return ""
	}
	return strings.TrimSuffix(C.GoString(info.domain_attr.name), "-rdm") // as in "rdmap16s27-rdm"
}

func (a *fabricAdapter) Port() Port { return Port{Device: a.name, Number: 1, Fabric: EFA} }

// fabricDomain is an open domain of libfabric.
type fabricDomain struct {
	list, info   *C.struct_fi_info // info is an entry of list
	fabric       *C.struct_fid_fabric
	domain       *C.struct_fid_domain
	limits       Limits
	virtual      bool // requests address memory by virtual address, not by offset
	providerKeys bool
	endpoint     fabricEndpoint
	noGPU        error // why GPU memory cannot be used, or nil

	mu      sync.RWMutex
	memory  map[uint64]fabricMemory // by Memory.LocalKey
	revoked revokedKeys
}

// fabricMemory is one registration of a fabricDomain.
type fabricMemory struct {
	mr    *C.struct_fid_mr
	bytes []byte
	addr  uint64 // Memory.Addr
}

func (m fabricMemory) grant() grant { return grant{uint64(m.mr.key), m.addr, uint64(len(m.bytes))} }

// fabricKeys numbers the registrations of this process.
var fabricKeys atomic.Uint64

func (a *fabricAdapter) Open() (Domain, error) {
	if a.provider == "efa" { // try with GPU memory first, which needs a provider built with CUDA, and a GPU
		if d, err := a.open(a.mrMode | C.FI_MR_HMEM); err == nil {
			return d, nil
		}
	}
	return a.open(a.mrMode)
}

func (a *fabricAdapter) open(mrMode C.int) (Domain, error) {
	var list *C.struct_fi_info
	if err := listFabric(a.provider, mrMode, &list); err != nil {
		return nil, err
	}
	info := list
	for info != nil && deviceOf(info) != a.name {
		info = info.next
	}
	var fabric *C.struct_fid_fabric
	var domain *C.struct_fid_domain
	code := C.int(-C.ENODEV)
	if info != nil {
		code = C.fabric_open(info, &fabric, &domain)
	}
	if code != 0 {
		C.fabric_free_info(list)
		return nil, fmt.Errorf("cannot open the domain: %w", fabricError(-code))
	}
	mode := info.domain_attr.mr_mode
	live.domains.Add(1)
	d := &fabricDomain{
		list: list, info: info, fabric: fabric, domain: domain, memory: map[uint64]fabricMemory{},
		virtual: mode&(C.FI_MR_BASIC|C.FI_MR_VIRT_ADDR) != 0, providerKeys: mode&(C.FI_MR_BASIC|C.FI_MR_PROV_KEY) != 0,
		// libfabric reports no limit on one registration.
		limits: Limits{MemoryBytes: memoryLimit(1<<30, a.cfg), Requests: maxRequests},
	}
	if err := d.endpoint.open(d); err != nil {
		d.Close()
		return nil, err
	}
	switch code := d.endpoint.e.cuda_error; {
	case info.caps&C.FI_HMEM == 0:
		d.noGPU = errors.New("this libfabric provider does not offer GPU memory (FI_HMEM)")
	case code != 0 && fabricVersion() >= 1<<16|18: // earlier versions lack the option, and call CUDA only to register memory
		d.noGPU = fmt.Errorf("libfabric cannot reach GPU memory without calling CUDA (FI_OPT_CUDA_API_PERMITTED: %w)", fabricError(-code))
	}
	return d, nil
}

func (d *fabricDomain) Limits() Limits { return d.limits }

func (d *fabricDomain) Register(b []byte, remote device.Access, writable bool) (Memory, error) {
	return d.register(b, nil, remote, writable)
}

func (d *fabricDomain) RegisterGPU(m GPUMemory, remote device.Access, writable bool) (Memory, error) {
	switch {
	case d.noGPU != nil:
		return Memory{}, d.noGPU
	case m.DMABuf && fabricVersion() < dmabufVersion:
		return Memory{}, errors.New("it needs libfabric 1.20 or later")
	case !m.DMABuf:
		m.FD = -1
	}
	return d.register(m.Bytes, &m, remote, writable)
}

// register registers b, which is host memory if gpu is nil.
func (d *fabricDomain) register(b []byte, gpu *GPUMemory, remote device.Access, writable bool) (Memory, error) {
	if len(b) == 0 || len(b) > d.limits.MemoryBytes {
		return Memory{}, fmt.Errorf("cannot register %d bytes: want 1 to %d", len(b), d.limits.MemoryBytes)
	}
	access := C.uint64_t(C.FI_WRITE) // the source of a write
	if writable || remote&device.RemoteWrite != 0 {
		access |= C.FI_READ // the destination of a read
	}
	if remote&device.RemoteRead != 0 {
		access |= C.FI_REMOTE_READ
	}
	if remote&device.RemoteWrite != 0 {
		access |= C.FI_REMOTE_WRITE
	}
	id := fabricKeys.Add(1)
	register := func() (fabricMemory, error) {
		var mr *C.struct_fid_mr
		start, size := C.uintptr_t(virtualAddress(b)), C.size_t(len(b))
		if gpu != nil {
			if code := C.fabric_register_gpu(d.domain, start, size, C.int(gpu.Ordinal), C.int(gpu.FD), C.uint64_t(gpu.Offset), access, C.uint64_t(id), &mr); code != 0 {
				return fabricMemory{}, fabricError(-code)
			}
		} else if code := C.fabric_register(d.domain, start, size, access, C.uint64_t(id), &mr); code != 0 {
			return fabricMemory{}, fmt.Errorf("cannot register %d bytes: %w", len(b), explainPinning(syscall.Errno(-code)))
		}
		m := fabricMemory{mr: mr, bytes: b}
		if d.virtual {
			m.addr = virtualAddress(b)
		}
		return m, nil
	}
	m, err := freshKey(register, func(m fabricMemory) bool {
		d.mu.RLock()
		defer d.mu.RUnlock()
		return d.providerKeys && remote != 0 && d.revoked.revives(m.grant())
	}, func(m fabricMemory) { C.fabric_close(unsafe.Pointer(m.mr)) })
	if err != nil {
		return Memory{}, err
	}
	countMemory(+1, b)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.memory[id] = m
	return Memory{Addr: m.addr, LocalKey: id, RemoteKey: uint64(m.mr.key)}, nil
}

func (d *fabricDomain) Deregister(memory Memory) {
	d.mu.Lock()
	m, ok := d.memory[memory.LocalKey]
	if ok {
		delete(d.memory, memory.LocalKey)
		d.revoked.add(m.grant())
	}
	d.mu.Unlock()
	if ok && C.fabric_close(unsafe.Pointer(m.mr)) == 0 {
		countMemory(-1, m.bytes)
	}
}

var errLocalMemory = errors.New("the local memory of a request is not registered")

// resolve returns the virtual address and the descriptor of a request's local memory.
func (d *fabricDomain) resolve(r *Request) (address, descriptor C.uintptr_t, err error) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	m, ok := d.memory[r.LocalKey]
	offset, size := r.Local-m.addr, uint64(len(m.bytes))
	if !ok || offset > size || uint64(r.Length) > size-offset {
		return 0, 0, errLocalMemory
	}
	// The descriptor need not be a valid pointer, so it is read as an integer.
	return C.uintptr_t(virtualAddress(m.bytes) + offset), *(*C.uintptr_t)(unsafe.Pointer(&m.mr.mem_desc)), nil
}

func (d *fabricDomain) Shutdown() { d.endpoint.close() }

func (d *fabricDomain) Close() {
	d.Shutdown()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.domain != nil && C.fabric_close(unsafe.Pointer(d.domain)) == 0 {
		C.fabric_close(unsafe.Pointer(d.fabric))
		C.fabric_free_info(d.list)
		live.domains.Add(-1)
	}
	d.domain = nil
}
