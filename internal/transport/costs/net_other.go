//go:build !linux

package costs

import (
	"net"

	"github.com/serry-project/serry/device/host"
)

const populate = 0

func connection() (a, b int, err error) { return -1, -1, host.ErrUnsupported }

// Wire is not known here.
func Wire(net.IP) float64 { return 0 }
