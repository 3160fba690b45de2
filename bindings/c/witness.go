//go:build linux && cgo

package main

import _ "github.com/serry-project/serry/witness/etcd" // registers the etcd witness, which adds 8 MB to the library
