package raw

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/bytesize"
)

// openTime is how long Open waits for a device that does not answer.
const openTime = 40 * time.Second

// medium reads and writes whole pages of a device. It bypasses this host's caches, so that other hosts see the same bytes.
type medium interface {
	io.ReaderAt
	io.WriterAt
	Sync() error
}

// Options say how to open a device.
type Options struct {
	Kind     Kind
	Format   bool  // allow labelling a blank volume; blank memory is always labelled
	TakeOver bool  // replace an owner on another host whose heartbeat has stopped
	Bytes    int64 // for Memory: how much of the device to use, or 0 for all
}

// Device is a device that this process owns.
type Device struct {
	*handle
	label label
	claim *claim
}

// Open makes this process the owner of a device. It changes nothing on a device that it refuses.
func Open(path string, o Options) (*Device, error) {
	type result struct {
		device *Device
		err    error
	}
	done, late := make(chan result), make(chan struct{})
	go func() {
		defer bug.Caught()
		d, err := open(path, o, thisProcess)
		select {
		case done <- result{d, err}:
		case <-late:
			if err == nil {
				_ = d.Close()
			}
		}
	}()
	select {
	case r := <-done:
		return r.device, r.err
	case <-time.After(openTime):
		close(late)
		return nil, fmt.Errorf("it has not answered for %v; check the connection to its target", openTime)
	}
}

func open(path string, o Options, identify func(lock string) record) (_ *Device, err error) {
	h, err := openHandle(path, o)
	if err != nil {
		return nil, err
	}
	d := &Device{handle: h}
	defer func() {
		if err != nil {
			_ = d.Close()
		}
	}()
	if err := d.readLabel(o); err != nil {
		return nil, err
	}
	c := newClaim(h.medium, identify(h.lock))
	c.usable = h.checkSize
	if err := c.acquire(o.TakeOver); err != nil {
		return nil, err
	}
	d.claim = c
	h.dropCache()
	if err := d.readLabel(o); err != nil { // the previous owner may have changed the label
		return nil, err
	}
	return d, d.writeLabel(d.label)
}

// readLabel reads the device's label into d.label. For a blank device that may be formatted, it sets d.label to a new label.
func (d *Device) readLabel(o Options) error {
	page := Aligned(pageBytes)
	var failed error
	for at := int64(0); at <= pageBytes; at += pageBytes {
		if _, err := d.medium.ReadAt(page, at); err != nil {
			failed = err
			continue
		}
		l, found, err := decodeLabel(page)
		switch {
		case err != nil:
			return err
		case !found:
			continue
		case l.kind != o.Kind:
			return fmt.Errorf("serry has formatted it as %v, not as %v; %s", l.kind, o.Kind, d.advice())
		case l.kind == Volume && l.size > uint64(d.size):
			return fmt.Errorf("it had %s when it was formatted, and has only %s now; restore its size", bytesize.Exact(int64(l.size)), bytesize.Exact(d.size))
		}
		d.label = l
		return nil
	}
	if failed != nil {
		return failed
	}
	d.label = label{kind: o.Kind, size: uint64(d.size)}
	if !d.volatile {
		if err := d.checkBlank(); err != nil {
			return err
		}
	}
	if o.Kind == Volume && !o.Format {
		return errors.New("it is not formatted; pass --format to serry store serve, or set Config.FormatDisk")
	}
	return nil
}

const eraseAdvice = "if nothing on it is needed, fill its first and last MiB with zeros (blkdiscard --zeroout does), and format it"

// advice returns the part of an error message that tells the user how to make the device blank.
func (d *Device) advice() string {
	if d.mapped != nil && !d.volatile {
		return "if nothing in it is needed, remove it, and create an empty one with truncate"
	}
	return eraseAdvice
}

// checkBlank returns an error if the device holds data. It reads only the two ends of a volume. It reads all data of a memory file, because
// that is formatted without Options.Format.
func (d *Device) checkBlank() error {
	buffer := Aligned(EdgeBytes)
	for start := int64(0); start < d.size; {
		part := buffer[:min(EdgeBytes, d.size-start)]
		if _, err := d.medium.ReadAt(part, start); err != nil {
			return err
		}
		for page := range slices.Chunk(part, pageBytes) {
			// An owner's record alone does not count as data: it comes from a process that is formatting the device, or died doing so.
			if !blank(page) && (start != recordAt || !sealed(page)) {
				return fmt.Errorf("it holds a file system, a partition table or other data (at byte %d); %s", start, d.advice())
			}
			start += pageBytes
		}
		if d.mapped == nil {
			start = max(start, d.size-EdgeBytes)
		} else {
			start = d.nextData(start)
		}
	}
	return nil
}

func (d *Device) writeLabel(l label) error {
	page := Aligned(pageBytes)
	l.encode(page)
	for at := int64(0); at <= pageBytes; at += pageBytes {
		if _, err := d.medium.WriteAt(page, at); err != nil {
			return err
		}
		if err := d.medium.Sync(); err != nil {
			return err
		}
	}
	d.label = l
	return nil
}

// Files returns a volume's descriptors, which Close closes. direct bypasses the page cache, and is nil where that is not possible.
func (d *Device) Files() (cached, direct *os.File) { return d.file, d.direct }

// Memory returns the part of a memory device that can hold objects. Close unmaps it.
func (d *Device) Memory() []byte { return d.mapped[memoryAt:d.size] }

// Size returns the size of the device when it was formatted.
func (d *Device) Size() int64 { return int64(d.label.size) }

// IndexBytes returns the number that SetIndexBytes has stored.
func (d *Device) IndexBytes() int64 { return int64(d.label.index) }

// SetIndexBytes stores the length of a volume's index durably. It is not safe for concurrent use.
func (d *Device) SetIndexBytes(n int64) error {
	if err := d.Check(); err != nil {
		return err
	}
	return d.writeLabel(label{d.label.kind, d.label.size, uint64(n)})
}

// Check returns an error if the device fails, or has another owner now. Call it before each write. It does no I/O while the heartbeat runs.
func (d *Device) Check() error { return d.claim.check() }

// Lost returns a channel that is closed when another owner has replaced this one, or the file of a memory device was truncated.
func (d *Device) Lost() <-chan struct{} { return d.claim.lost }

// Closed returns a channel that Close closes.
func (d *Device) Closed() <-chan struct{} { return d.claim.stop }

// Close releases the ownership and closes the device. It must be called only once.
func (d *Device) Close() (err error) {
	if d.claim != nil {
		err = d.claim.release()
	}
	return errors.Join(err, d.handle.close())
}
