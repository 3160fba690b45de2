package joinreport

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
)

// The last line of a rank that is in no world any more begins with one of these words, and has the time.
const (
	left = "left" // in order
	out  = "out"
)

const (
	finishPoll = 50 * time.Millisecond
	// finishLimit is how long a joiner waits for the last members to exit.
	finishLimit = 30 * time.Second
)

// worlds counts those that this process has joined, and that have not ended.
var worlds atomic.Int64

// WriteEnd records that one of this process's memberships ends. Call it once for each, before the other ranks can know.
func WriteEnd(inOrder bool) {
	word := out
	if inOrder {
		word = left
	}
	if worlds.Add(-1) == 0 {
		write(fmt.Sprintf("%s %d", word, time.Now().UnixNano()))
	}
}

// ReadEnd returns when a rank's last membership ended, or the zero time if it has one or never had one.
func ReadEnd(path string) (at time.Time, inOrder bool) {
	b, _ := os.ReadFile(path)
	return parseEnd(string(b))
}

func parseEnd(report string) (at time.Time, inOrder bool) {
	lines := strings.Split(strings.TrimSpace(report), "\n")
	var word string
	var nanoseconds int64
	if _, err := fmt.Sscanf(lines[len(lines)-1], "%s %d", &word, &nanoseconds); err != nil {
		return time.Time{}, false
	}
	return time.Unix(0, nanoseconds), word == left
}

// AwaitFinishers is for a replacement that has found its world ended. It waits while another rank of its launcher has left
// in order and has begun nothing new. That rank is probably about to exit, upon which the launcher stops this process.
func AwaitFinishers(ctx context.Context) {
	own, _ := knob.JoinReport.Get()
	if own == "" || Read(own) == Joined || !hasFinisher(filepath.Dir(own)) {
		return
	}
	Write(WorldEnded)
	defer Write(Joining)
	end := time.Now().Add(finishLimit)
	for ctx.Err() == nil && time.Now().Before(end) && hasFinisher(filepath.Dir(own)) {
		time.Sleep(finishPoll)
	}
}

func hasFinisher(dir string) bool {
	reports, _ := os.ReadDir(dir)
	return slices.ContainsFunc(reports, func(e os.DirEntry) bool {
		_, inOrder := ReadEnd(filepath.Join(dir, e.Name()))
		return inOrder
	})
}
