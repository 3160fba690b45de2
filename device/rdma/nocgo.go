//go:build !linux || !cgo

package rdma

import "errors"

var errNoCgo = errors.New("this build has no RDMA support, which needs Linux and CGO_ENABLED=1")

func probeVerbs(Config, filter, []string) ([]candidate, error) { return nil, errNoCgo }

func probeFabric(Config, string) ([]candidate, error) { return nil, errNoCgo }
