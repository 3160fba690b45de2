package doctor

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/cmd/serry/internal/selftest"
)

// KernelsPeerFlag is the hidden flag with which TestKernels starts its second process.
const KernelsPeerFlag = "ep-kernels-peer"

// TestKernels tests dispatch and combine in kernels on the first two GPUs, for about a minute.
func TestKernels(ctx context.Context, report func(checks.Finding)) {
	const check = "ep kernels"
	self, err := os.Executable()
	if err == nil {
		report(checks.Finding{Check: check, Level: checks.Note, Detail: "testing GPUs 0 and 1 for a minute"})
		peer := func(folder string) *exec.Cmd { return exec.Command(self, "doctor", "--"+KernelsPeerFlag, folder) }
		err = selftest.Run(ctx, 50*time.Second, peer, func(name, detail string) {
			report(checks.Finding{Check: check, Level: checks.OK, Detail: name + ": " + detail})
		})
	}
	if err == nil {
		return
	}
	fix := "leave SERRY_EP_KERNELS off, and send us this output in an issue of the kind \"Hardware report\""
	if errors.Is(err, errors.ErrUnsupported) {
		fix = "choose two GPUs with NVLink in CUDA_VISIBLE_DEVICES, or leave SERRY_EP_KERNELS off"
	}
	report(checks.Finding{Check: check, Level: checks.Failure, Detail: err.Error(), Fix: fix})
}
