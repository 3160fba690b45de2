//go:build linux && cgo

package main

import _ "github.com/serry-project/serry/witness/etcd" // 8 MB
