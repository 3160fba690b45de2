// Package gpu is the CUDA driver API, loaded at run time: devices, streams, events, and memory that can be shared with other
// processes and with NICs. Device memory is a []byte over the device address, which host code must never dereference.
//
// Every call, and every Batch of calls, enters and leaves its context, so goroutines may move between threads. None invalidates
// another thread's graph capture. No call waits for the GPU unless its comment says so.
package gpu

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/knob"
)

// MinVersion is the oldest driver that works, in the form of cuDriverGetVersion: CUDA 12.0, which is Linux driver 525.
const MinVersion = 12000

// DefaultDriver is the library that is loaded unless SERRY_CUDA_DRIVER names another.
const DefaultDriver = "libcuda.so.1"

var driver struct {
	sync.Mutex
	opened atomic.Bool // the library is open and its functions are resolved
	// loaded is set once the driver is initialised and can tell device memory from host memory. version, err and devices are valid from
	// then on.
	loaded  atomic.Bool
	probed  atomic.Uint64 // the result of libraries() when Probe last found no driver
	version int
	err     error     // why no GPU can be used although the driver is loaded
	devices []*Device // the primary contexts
}

// Loaded reports whether Locate can recognise device memory.
func Loaded() bool { return driver.loaded.Load() }

// Load loads and initialises the driver. It creates no context. Its errors wrap ErrNoDriver.
func Load() error {
	if !Loaded() {
		if err := load(false); err != nil {
			return fmt.Errorf("%w: %w", ErrNoDriver, err)
		}
	}
	return driver.err
}

// Probe loads the driver if the program has already initialised CUDA, and reports whether the driver is loaded. It never initialises CUDA
// itself: a program that has not done so has no device memory, and initialising CUDA would make it unusable in the program's forked
// children.
func Probe() bool {
	switch {
	case Loaded():
		return true
	case driver.opened.Load():
		return invoke(opCount, 0, nil).code == 0 && load(true) == nil
	}
	n := libraries()
	if n == driver.probed.Load() {
		return false
	}
	if load(true) == nil {
		return true
	}
	driver.probed.Store(n)
	return false
}

// Version returns the newest CUDA version that the loaded driver supports, such as "12.4", or "".
func Version() string {
	if !Loaded() {
		return ""
	}
	return versionText(driver.version)
}

// load opens the driver and lists the GPUs. With passive, it succeeds only if the program has already loaded and initialised the driver.
func load(passive bool) error {
	driver.Lock()
	defer driver.Unlock()
	if Loaded() {
		return nil
	}
	if !driver.opened.Load() {
		if on, err := knob.CUDA.Get(); err != nil {
			return err
		} else if !on {
			return fmt.Errorf("%s is off", knob.CUDA.Name())
		}
		if err := openLibrary(knob.CUDADriver.Value(), passive); err != nil {
			if knob.CUDADriver.Value() != DefaultDriver {
				return fmt.Errorf("%w; check %s", err, knob.CUDADriver.Name())
			}
			return fmt.Errorf("%w; install NVIDIA's driver, or start the container with --gpus", err)
		}
		driver.opened.Store(true)
	}
	if !passive {
		if r := invoke(opInit, 0, nil); r.code != 0 {
			return r.err(nil)
		}
	}
	count := invoke(opCount, 0, nil)
	if count.code != 0 {
		return count.err(nil)
	}
	driver.version = int(invoke(opVersion, 0, nil).v[0])
	driver.devices, driver.err = describeAll(int(count.v[0]))
	driver.loaded.Store(true)
	return nil
}

func describeAll(count int) ([]*Device, error) {
	if driver.version < MinVersion {
		return nil, fmt.Errorf("%w: it supports CUDA %s, and serry needs %s; install NVIDIA's driver 525 or later",
			ErrNoDriver, versionText(driver.version), versionText(MinVersion))
	}
	devices := make([]*Device, count)
	for i := range devices {
		var err error
		if devices[i], err = describe(i); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrNoDriver, err)
		}
	}
	return devices, nil
}

func bit(b bool) uint64 {
	if b {
		return 1
	}
	return 0
}
