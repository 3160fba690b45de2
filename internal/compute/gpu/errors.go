package gpu

import (
	"errors"
	"fmt"
	"slices"
)

var (
	// ErrNoDriver means that this process cannot use a GPU: the driver is missing, too old or turned off, or it shows no GPU.
	ErrNoDriver = errors.New("no usable CUDA driver")
	// ErrOutOfMemory means that an allocation of device memory or of pinned host memory failed.
	ErrOutOfMemory = errors.New("out of GPU memory")
	// ErrCapture means that an operation was refused because its stream is capturing a CUDA graph.
	ErrCapture = errors.New("collectives and expert parallelism cannot be captured in a CUDA graph: make this call outside the capture; " +
		"docs/reference/gpu.md has the flags for the breakable graphs of vLLM and SGLang")
	// ErrSticky means that a context has had an error after which all its calls fail.
	ErrSticky = errors.New("the CUDA context is unusable")
	// ErrPeerCopy means that a CUDA call has failed in the process whose GPU memory was to be read or written.
	ErrPeerCopy = errors.New("the peer cannot copy its GPU memory; its log says why")
)

// code is a CUresult. TestDeclarations checks the constants against the names in their comments.
type code int

const (
	codeOutOfMemory    code = 2   // CUDA_ERROR_OUT_OF_MEMORY
	codeNotInitialized code = 3   // CUDA_ERROR_NOT_INITIALIZED
	codeNoDevice       code = 100 // CUDA_ERROR_NO_DEVICE
	codeInvalidContext code = 201 // CUDA_ERROR_INVALID_CONTEXT
	codeNoBinary       code = 209 // CUDA_ERROR_NO_BINARY_FOR_GPU
	codeInvalidPTX     code = 218 // CUDA_ERROR_INVALID_PTX
	codeNoCompiler     code = 221 // CUDA_ERROR_JIT_COMPILER_NOT_FOUND
	codePTXVersion     code = 222 // CUDA_ERROR_UNSUPPORTED_PTX_VERSION
	codeInvalidHandle  code = 400 // CUDA_ERROR_INVALID_HANDLE
	codeNotReady       code = 600 // CUDA_ERROR_NOT_READY
	codeNotSupported   code = 801 // CUDA_ERROR_NOT_SUPPORTED
	codeDriverMismatch code = 803 // CUDA_ERROR_SYSTEM_DRIVER_MISMATCH
	codeCaptureFirst   code = 900 // CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED
	codeCaptureLast    code = 908 // CUDA_ERROR_STREAM_CAPTURE_WRONG_THREAD
)

// stickyCodes are the errors that leave a context unusable.
var stickyCodes = []code{
	214, // CUDA_ERROR_ECC_UNCORRECTABLE
	220, // CUDA_ERROR_NVLINK_UNCORRECTABLE
	226, // CUDA_ERROR_CONTAINED
	700, // CUDA_ERROR_ILLEGAL_ADDRESS
	702, // CUDA_ERROR_LAUNCH_TIMEOUT
	709, // CUDA_ERROR_CONTEXT_IS_DESTROYED
	710, // CUDA_ERROR_ASSERT
	714, // CUDA_ERROR_HARDWARE_STACK_ERROR
	715, // CUDA_ERROR_ILLEGAL_INSTRUCTION
	716, // CUDA_ERROR_MISALIGNED_ADDRESS
	717, // CUDA_ERROR_INVALID_ADDRESS_SPACE
	718, // CUDA_ERROR_INVALID_PC
	719, // CUDA_ERROR_LAUNCH_FAILED
	721, // CUDA_ERROR_TENSOR_MEMORY_LEAK
	810, // CUDA_ERROR_MPS_CLIENT_TERMINATED
	911, // CUDA_ERROR_EXTERNAL_DEVICE
}

// err returns the error for a failed driver call on d, with advice for the user. d may be nil.
func (r *result) err(d *Device) error {
	what := r.call
	if d != nil {
		what += " on " + d.String()
	}
	if name := errorName(r.code); name != "" {
		what += ": " + name
	} else {
		what += fmt.Sprintf(": CUDA error %d", r.code)
	}
	switch c := r.code; {
	case slices.Contains(stickyCodes, c):
		return fmt.Errorf("%s: %w: restart this process; the cause may be any earlier kernel or copy, which CUDA_LAUNCH_BLOCKING=1 helps to find",
			what, ErrSticky)
	case c == codeOutOfMemory && r.call == "cuMemHostAlloc":
		return fmt.Errorf("%s: %w: the host has no more memory that can be pinned", what, ErrOutOfMemory)
	case c == codeOutOfMemory:
		return fmt.Errorf("%s: %w: leave more of it free (vLLM: --gpu-memory-utilization, SGLang: --mem-fraction-static)",
			what, ErrOutOfMemory)
	case c >= codeCaptureFirst && c <= codeCaptureLast:
		return fmt.Errorf("%s: %w", what, ErrCapture)
	case c == codeInvalidHandle:
		what += ": the stream must exist and belong to the same GPU as the memory"
	case c == codeNoDevice:
		what += ": check nvidia-smi and CUDA_VISIBLE_DEVICES"
	case c == codeDriverMismatch:
		what += ": libcuda and the kernel module have different versions"
	case c == codeNoCompiler:
		what += ": install the driver's libnvidia-ptxjitcompiler"
	case c == codeNoBinary || c == codeInvalidPTX || c == codePTXVersion:
		what += ": the kernels need compute capability 8.0 and a driver for CUDA " + versionText(MinVersion)
	}
	return errors.New(what)
}

func versionText(v int) string { return fmt.Sprintf("%d.%d", v/1000, v%1000/10) }
