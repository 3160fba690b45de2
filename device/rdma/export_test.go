//go:build linux && cgo

package rdma

import "testing"

var VirtualAddress = virtualAddress

// WithProviderKeys makes a libfabric adapter choose keys and use virtual addresses, as EFA does.
func WithProviderKeys(a Adapter) Adapter {
	basic := *a.(*fabricAdapter)
	basic.mrMode = 1 // FI_MR_BASIC
	return &basic
}

// UseFabric loads another library in place of libfabric, until the test ends.
func UseFabric(t *testing.T, library string) {
	real := loadFabric
	loadFabric = func() error { return loadFabricFrom(library) }
	t.Cleanup(func() {
		loadFabric = real
		if real() == nil {
			_ = loadFabricFrom("libfabric.so.1") // it has been loaded before
		}
	})
}

// Waits reports whether a domain of libfabric has a descriptor to wait on.
func Waits(d Domain) bool { return d.(*fabricDomain).endpoint.events != nil }

// OnlyAdapter returns the one domain of a provider, whatever the limit on locked memory is.
func OnlyAdapter(t *testing.T, provider string) Adapter {
	found, err := probeFabric(Config{}, provider)
	if len(found) != 1 {
		t.Fatal(len(found), err)
	}
	return found[0].adapter
}
