//go:build !linux || !cgo || nonvml

package nvlink

import (
	"errors"

	"github.com/serry-project/serry/internal/hardware"
)

// GPUs fails, because there is no NVML.
func GPUs() ([]hardware.GPU, error) {
	return nil, errors.New("this program was built without NVML")
}
