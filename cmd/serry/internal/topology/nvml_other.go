//go:build !linux || !cgo || nonvml

package topology

import (
	"errors"

	"github.com/serry-project/serry/internal/hardware"
)

func queryNVML() ([]hardware.GPU, error) {
	return nil, errors.New("this command was built without NVML")
}
