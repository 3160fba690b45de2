package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
	"time"
)

// RepairAndReplace tests the MoE worker of the C example, which checks its own sums. It runs four
// ranks. Twice it kills one, waits for the repair, and waits until a replacement serves experts. Then it drains
// one rank, and at last all others at once. It returns what a survivor has logged.
func RepairAndReplace(t *testing.T, program string) (log string) {
	rendezvous := "SERRY_RENDEZVOUS=file://" + filepath.Join(t.TempDir(), "store")
	var ranks [4]*Proc
	start := func(rank, restarts int) {
		cmd := exec.Command(program)
		cmd.Env = append(os.Environ(), rendezvous, "SERRY_FR_DIR=off", "WORLD_SIZE=4",
			fmt.Sprint("RANK=", rank), fmt.Sprint("SERRY_REJOIN=", restarts))
		p, err := Spawn(fmt.Sprint("rank ", rank), cmd)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			p.Signal(syscall.SIGKILL)
			_, _ = p.Wait(time.Minute)
		})
		ranks[rank] = p
	}
	await := func(rank, from int, pattern string) int {
		at, err := ranks[rank].Find(from, time.Minute, regexp.MustCompile(pattern).MatchString)
		if err != nil {
			t.Fatalf("waiting for %q: %v\n%s", pattern, err, ranks[rank].Stderr())
		}
		return at
	}
	const serving = `[1-9] experts here, 4 ranks, survives a loss: true`
	for rank := range ranks {
		start(rank, 0)
	}
	seen := 0
	for _, victim := range []int{0, 2} {
		seen = await(1, seen, serving)
		ranks[victim].Signal(syscall.SIGKILL)
		seen = await(1, seen, `3 ranks, survives a loss: true`)
		start(victim, 1)
		await(victim, 0, serving)
	}
	for _, drained := range [][]*Proc{ranks[:1], ranks[1:]} {
		for _, p := range drained {
			p.Signal(syscall.SIGTERM)
		}
		for _, p := range drained {
			if _, err := p.Wait(time.Minute); err != nil {
				t.Fatalf("after SIGTERM: %v", err)
			}
		}
	}
	return ranks[1].Stderr()
}
