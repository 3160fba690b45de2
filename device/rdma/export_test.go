//go:build linux && cgo

package rdma

var VirtualAddress = virtualAddress
