package pool

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/pg"
)

// connectTimeout bounds a worker's connection setup. It can be short, because the supervisor listens before it starts any worker.
const connectTimeout = 10 * time.Second

// Worker is the side of a pool that runs in a worker process. C is the type of the commands.
type Worker[C any] struct {
	Config pg.Config // for pg.Join

	conn     net.Conn
	commands chan C
	mu       sync.Mutex
	out      *json.Encoder
}

// Connect decodes the JOB argument of a worker process into job, and connects to the supervisor. From then on the process
// exits as soon as the supervisor is gone, whatever it is doing: a worker holds nothing that needs to be saved.
func Connect[C any](ctx context.Context, arg string, job any) (*Worker[C], error) {
	var env envelope
	if err := json.Unmarshal([]byte(arg), &env); err != nil {
		return nil, fmt.Errorf("the job: %w", err)
	}
	if err := json.Unmarshal(env.Job, job); err != nil {
		return nil, fmt.Errorf("the job: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", env.Log)
	if err == nil {
		_, err = io.WriteString(conn, knob.Getenv("TORCHELASTIC_RUN_ID"))
	}
	if err != nil {
		return nil, fmt.Errorf("connecting to the supervisor: %w", err)
	}
	w := &Worker[C]{conn: conn, commands: make(chan C, 256), out: json.NewEncoder(os.Stdout)}
	go w.receive()
	if w.Config, err = pg.FromEnv(ctx); err != nil {
		return nil, err
	}
	return w, nil
}

func (w *Worker[C]) receive() {
	for dec := json.NewDecoder(w.conn); ; {
		var c C
		if err := dec.Decode(&c); err != nil {
			exit(err)
		}
		w.commands <- c
	}
}

// Commands returns the log without its first skip commands. It may be called once.
func (w *Worker[C]) Commands(skip uint64) <-chan C {
	if err := binary.Write(w.conn, binary.LittleEndian, skip); err != nil {
		exit(err)
	}
	return w.commands
}

// Emit sends a value to the supervisor's OnLine. Its JSON must be shorter than 64 KiB.
func (w *Worker[C]) Emit(v any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.out.Encode(v); err != nil {
		exit(err)
	}
}

func exit(err error) {
	fmt.Fprintln(os.Stderr, "worker: lost the supervisor:", err)
	os.Exit(1)
}
