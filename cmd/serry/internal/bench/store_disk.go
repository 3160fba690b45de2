package bench

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/transfer"
)

const (
	diskObject = 1 << 20
	diskBatch  = 32 // the number of objects in a call, and of fio's jobs
)

// diskBench writes objects through memory to a disk, and reads them from the disk.
type diskBench struct {
	ctx     context.Context
	client  *store.Client
	objects int
	source  []byte // the values of one batch
	dest    []byte
}

func (s *storeRun) disk() error {
	if err := os.MkdirAll(s.DiskDir, 0o755); err != nil {
		return err
	}
	dir, err := os.MkdirTemp(s.DiskDir, "serry-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	p := s.newPool(goStore)
	defer p.close()
	if err := p.startMaster(); err != nil {
		return err
	}
	d := &diskBench{ctx: s.ctx, objects: int(s.DiskBytes/diskObject) / diskBatch * diskBatch}
	buffer, err := touchedMemory(2*diskBatch*diskObject, false)
	if err != nil {
		return err
	}
	defer syscall.Munmap(buffer)
	d.source, d.dest = buffer[:len(buffer)/2], buffer[len(buffer)/2:]
	_, _ = rand.Read(d.source)
	if d.client, err = store.Open(s.ctx, store.Config{Master: p.addr, DiskDir: filepath.Join(dir, "tier"), DiskBytes: 2 * s.DiskBytes}); err != nil {
		return err
	}
	defer d.client.Close()
	if _, err := d.client.Engine().Register(buffer, transfer.RegionOptions{}); err != nil {
		return err
	}
	memory, err := touchedMemory(d.objects*diskObject*5/4, false)
	if err != nil {
		return err
	}
	defer func() { _, _ = d.client.Close(), syscall.Munmap(memory) }()
	_, noFio := exec.LookPath("fio")
	if noFio != nil {
		s.result.note("skipped fio: it is not installed")
	}

	var ours, theirs [2][]float64 // write and read
	for round := -1; round < s.Rounds; round++ {
		written, read, err := d.round(s.result, memory)
		if err != nil {
			return err
		}
		for i, ns := range []time.Duration{written, read} {
			if round >= 0 { // The first round makes the files, and the others overwrite them.
				ours[i] = append(ours[i], float64(ns))
			}
			if noFio != nil {
				continue
			}
			if ns, err = d.fio(filepath.Join(dir, "fio"), i == 0); err != nil {
				return err
			}
			if round >= 0 {
				theirs[i] = append(theirs[i], float64(ns))
			}
		}
	}
	for i, op := range []string{"write", "read"} {
		row := StoreRow{Case: fmt.Sprintf("%s %d x 1 MiB", op, d.objects), Who: p.name, Value: median(slices.Clone(ours[i])), Unit: nanoseconds,
			Bytes: d.objects * diskObject}
		if noFio != nil {
			s.add(row)
			continue
		}
		fio := row
		row.Ratio, row.Of = medianRatio(theirs[i], ours[i]), "the speed of fio"
		fio.Who, fio.Value = "fio", median(theirs[i])
		s.add(row)
		s.add(fio)
	}
	return nil
}

func (d *diskBench) items(first int, buffer []byte) []store.Item {
	items := make([]store.Item, diskBatch)
	for i := range items {
		items[i] = store.Item{Key: fmt.Sprint("object-", first+i), Buffers: [][]byte{buffer[i*diskObject:][:diskObject]}}
	}
	return items
}

// stamp makes the values of a batch differ from those of all others.
func (d *diskBench) stamp(first int) {
	for i := range diskBatch {
		binary.LittleEndian.PutUint64(d.source[i*diskObject:], uint64(first+i))
	}
}

// round returns the time from the first put until all objects are durable, and the time of reading them with no memory in the pool.
func (d *diskBench) round(r *Result, memory []byte) (written, read time.Duration, err error) {
	segment, err := d.client.Mount(d.ctx, memory)
	if err != nil {
		return 0, 0, err
	}
	begun := time.Now()
	for first := 0; first < d.objects && err == nil; first += diskBatch {
		d.stamp(first)
		err = d.client.PutBatch(d.ctx, d.items(first, d.source), store.PutOptions{})
	}
	if err == nil {
		err = d.await("all objects to reach the disk", func(s info.Segment) bool { return s.Disk && s.Copies < int64(d.objects) })
	}
	written = time.Since(begun)
	if err = errors.Join(err, segment.Unmount()); err == nil {
		err = d.await("the memory to leave the pool", func(s info.Segment) bool { return !s.Disk })
	}
	before := d.client.Stats().DiskReads
	for first := 0; first < d.objects && err == nil; first += diskBatch {
		items := d.items(first, d.dest)
		begun := time.Now()
		err = d.client.GetBatch(d.ctx, items)
		read += time.Since(begun)
		d.stamp(first)
		if err == nil && !bytes.Equal(d.source, d.dest) {
			r.violate("disk: a value differs from what was put")
		}
	}
	if err != nil {
		return 0, 0, err
	}
	if n := d.client.Stats().DiskReads - before; n < uint64(d.objects) {
		return 0, 0, fmt.Errorf("only %d of %d objects came from the disk", n, d.objects)
	}
	if _, err = d.client.RemoveAll(d.ctx, store.RemoveOptions{}); err == nil {
		err = d.await("the disk to be empty", func(s info.Segment) bool { return s.Copies > 0 })
	}
	return written, read, err
}

// await waits until pending is false for every segment of the pool.
func (d *diskBench) await(what string, pending func(info.Segment) bool) error {
	for end := time.Now().Add(workerTimeout); time.Now().Before(end); time.Sleep(2 * time.Millisecond) {
		if pool, err := d.client.Status(d.ctx); err != nil || !slices.ContainsFunc(pool.Segments, pending) {
			return err
		}
	}
	return fmt.Errorf("waited %v for %s", workerTimeout, what)
}

// fio returns the time in which fio moves the same bytes.
func (d *diskBench) fio(path string, write bool) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(d.ctx, 5*workerTimeout)
	defer cancel()
	each := fmt.Sprint(d.objects / diskBatch * diskObject)
	cmd := exec.CommandContext(ctx, "fio", "--name=bench", "--filename="+filepath.Base(path), "--bs=1M", "--direct=1", "--ioengine=psync", "--thread",
		fmt.Sprint("--numjobs=", diskBatch), "--size="+each, "--offset_increment="+each, "--group_reporting", "--output-format=json")
	cmd.Dir = filepath.Dir(path)
	if write {
		cmd.Args = append(cmd.Args, "--rw=write", "--fdatasync=1", "--end_fsync=1")
	} else {
		cmd.Args = append(cmd.Args, "--rw=read")
	}
	// fio would lay out a file that is too short once for each job.
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return 0, err
	}
	if err := errors.Join(f.Truncate(int64(d.objects*diskObject)), f.Close()); err != nil {
		return 0, err
	}
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	var report struct {
		Jobs []struct {
			Read, Write struct{ Runtime int64 } // milliseconds
		}
	}
	if err == nil {
		err = json.Unmarshal(out[max(0, bytes.IndexByte(out, '{')):], &report)
	}
	if err != nil || len(report.Jobs) != 1 {
		return 0, fmt.Errorf("fio failed (--disk-dir needs a file system with direct I/O): %v: %s", err, &stderr)
	}
	return time.Duration(max(1, report.Jobs[0].Read.Runtime, report.Jobs[0].Write.Runtime)) * time.Millisecond, nil
}
