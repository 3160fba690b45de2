//go:build linux && cgo

package rdma

var VirtualAddress, FabricVersion = virtualAddress, fabricVersion

// WithProviderKeys makes a libfabric adapter choose keys and use virtual addresses, as EFA does.
func WithProviderKeys(a Adapter) Adapter {
	basic := *a.(*fabricAdapter)
	basic.mrMode = 1 // FI_MR_BASIC
	return &basic
}
