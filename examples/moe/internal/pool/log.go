package pool

import (
	"context"
	"crypto/subtle"
	"encoding/binary"
	"encoding/json"
	"io"
	"net"
	"sync"
	"time"
)

// helloTimeout is how long a connection may take to identify itself.
const helloTimeout = 30 * time.Second

// Log is an ordered log of commands that every worker reads over a loopback connection of its own. A worker sends the
// run's random id, and later the number of commands to skip (8 bytes, little-endian). It then gets the rest as JSON lines.
type Log struct {
	listener net.Listener
	ctx      context.Context
	cancel   context.CancelFunc
	tasks    sync.WaitGroup

	mu       sync.Mutex
	trimmed  uint64
	entries  [][]byte
	appended chan struct{} // closed and replaced by Append
}

func listen() (*Log, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	l := &Log{listener: listener, appended: make(chan struct{})}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l, nil
}

func (l *Log) close() {
	l.cancel()
	_ = l.listener.Close()
	l.tasks.Wait()
}

// Append adds a command. It never waits for a worker.
func (l *Log) Append(command any) error {
	b, err := json.Marshal(command)
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = append(l.entries, append(b, '\n'))
	close(l.appended)
	l.appended = make(chan struct{})
	return nil
}

// Trim discards the commands with an index below n. The caller must know that no present or future worker needs them.
func (l *Log) Trim(n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for ; l.trimmed < n && len(l.entries) > 0; l.trimmed++ {
		l.entries[0], l.entries = nil, l.entries[1:]
	}
}

// entry returns command i if the log has it. If the command has not been appended yet, it returns a channel that the next Append closes. If
// it was trimmed, both results are nil.
func (l *Log) entry(i uint64) ([]byte, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case i < l.trimmed:
		return nil, nil
	case i-l.trimmed < uint64(len(l.entries)):
		return l.entries[i-l.trimmed], nil
	}
	return nil, l.appended
}

func (l *Log) serve(runID string) {
	l.tasks.Go(func() {
		for l.ctx.Err() == nil {
			conn, err := l.listener.Accept()
			if err != nil { // the listener is closed, or file descriptors are exhausted for now
				time.Sleep(10 * time.Millisecond)
				continue
			}
			l.tasks.Go(func() { l.feed(conn, runID) })
		}
	})
}

// feed sends the log to one worker, until either side ends.
func (l *Log) feed(conn net.Conn, runID string) {
	ctx, cancel := context.WithCancel(l.ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	id := make([]byte, len(runID))
	_ = conn.SetReadDeadline(time.Now().Add(helloTimeout))
	if _, err := io.ReadFull(conn, id); err != nil || subtle.ConstantTimeCompare(id, []byte(runID)) != 1 {
		return
	}
	_ = conn.SetReadDeadline(time.Time{}) // no deadline: the worker sends its skip count only after it has loaded and joined
	var next uint64
	if binary.Read(conn, binary.LittleEndian, &next) != nil {
		return
	}
	l.tasks.Go(func() {
		_, _ = io.Copy(io.Discard, conn)
		cancel()
	})
	for {
		b, wait := l.entry(next)
		switch {
		case b != nil:
			if _, err := conn.Write(b); err != nil {
				return
			}
			next++
		case wait == nil:
			return
		default:
			select {
			case <-wait:
			case <-ctx.Done():
				return
			}
		}
	}
}
