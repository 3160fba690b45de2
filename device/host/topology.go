package host

import (
	"os"
	"sync"

	"github.com/serry-project/serry/device/topo"
)

var topology = sync.OnceValue(func() topo.Topology { return topo.Read(os.DirFS("/sys/devices/system")) })

// Topology returns this host's CPU topology, which is read on the first call. The caller must not change it.
func Topology() topo.Topology { return topology() }
