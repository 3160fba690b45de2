package host

import (
	"os"
	"sync"

	"github.com/serry-project/serry/device/topo"
)

var topology = sync.OnceValue(func() topo.Topology { return topo.Read(os.DirFS("/sys/devices/system")) })

// Topology is that of this host, as it was when first asked for. It must not be changed.
func Topology() topo.Topology { return topology() }
