package rdmatest

import (
	"testing"

	"github.com/serry-project/serry/device/rdma"
)

// Install makes *discover return these adapters until the test ends. The test must not run in parallel with others.
func Install(t testing.TB, discover *func(rdma.Config) rdma.Survey, adapters ...*Adapter) {
	real := *discover
	t.Cleanup(func() { *discover = real })
	*discover = func(cfg rdma.Config) (s rdma.Survey) {
		if cfg.Off != "" {
			return real(cfg)
		}
		for _, a := range adapters {
			s.Adapters = append(s.Adapters, a)
		}
		return s
	}
}
