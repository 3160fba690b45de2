package hub

import (
	"cmp"
	"context"
	"crypto/sha1"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
)

const (
	partialSuffix = ".incomplete"

	// maxAttempts is the number of successive requests without new bytes after which a download fails.
	maxAttempts = 3

	// barThreshold is the size from which a file gets a progress bar.
	barThreshold = 1 << 20
)

// download is the transfer of one file. The caller holds the file's lock.
type download struct {
	remote *remote
	file   remoteFile
	line   *progress.Line

	out      *os.File
	have     int64 // the size of out
	received int64 // bytes downloaded since started
	started  time.Time
}

// saveAs downloads the file into blob's partial file, resuming if that exists. Once the checksum matches, it renames the partial file to
// blob.
func (d *download) saveAs(ctx context.Context, blob string) (err error) {
	partial := blob + partialSuffix
	if d.out, err = os.OpenFile(partial, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o666); err != nil {
		return err
	}
	defer d.out.Close()
	if d.have, err = d.out.Seek(0, io.SeekEnd); err != nil {
		return err
	}
	d.started = time.Now()
	for resumed := d.have > 0; ; resumed = false {
		if err := d.complete(ctx); err != nil {
			return err
		}
		if d.file.isAt(partial) && hasChecksum(partial, d.file) {
			break
		}
		if err := d.restart(); err != nil {
			return err
		}
		// After a resumed download the damage may be in the old part, so only a full download that fails is final.
		if !resumed {
			return fmt.Errorf("%s does not match its checksum %s and was discarded; try again", d.file.name, d.file.etag)
		}
	}
	if err := d.out.Sync(); err != nil {
		return err
	}
	if d.file.size >= barThreshold {
		d.line.Keep("%s", d.bar())
	}
	return os.Rename(partial, blob)
}

func (d *download) restart() error {
	d.have = 0
	return d.out.Truncate(0)
}

// complete requests the rest of the file, repeatedly if needed, until out has all of it.
func (d *download) complete(ctx context.Context) error {
	for failures, furthest := 0, d.have; d.have < d.file.size; {
		err := d.attempt(ctx)
		if _, disk := errors.AsType[*fs.PathError](err); err == nil || disk || ctx.Err() != nil {
			return err
		}
		failures++
		if d.have > furthest {
			failures, furthest = 0, d.have
		}
		if failures == maxAttempts {
			return fmt.Errorf("the download of %s stopped at %s of %s: %v; run the command again to resume it",
				d.file.name, bytesize.Text(d.have), bytesize.Text(d.file.size), err)
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(time.Duration(failures) * min(time.Second, d.remote.stallTimeout/10)):
		}
	}
	return nil
}

// attempt makes one request, and returns nil if it completes the file.
func (d *download) attempt(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := d.remote.stallTimeout
	stall := time.AfterFunc(timeout, func() { cancel(fmt.Errorf("no data arrived for %v (HF_HUB_DOWNLOAD_TIMEOUT)", timeout)) })
	defer stall.Stop()
	resp, err := d.remote.request(ctx, http.MethodGet, d.file.commit, d.file.name, d.have)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusPartialContent && d.have > 0 { // the server ignores ranges
		if err := d.restart(); err != nil {
			return err
		}
	}
	buf := make([]byte, 256<<10)
	for d.have < d.file.size {
		stall.Reset(timeout)
		n, readErr := resp.Body.Read(buf[:min(int64(len(buf)), d.file.size-d.have)])
		stall.Stop() // a slow disk is not a stalled download
		n, err := d.out.Write(buf[:n])
		d.have, d.received = d.have+int64(n), d.received+int64(n)
		switch {
		case err != nil:
			return err
		case readErr != nil && d.have < d.file.size:
			return cmp.Or(context.Cause(ctx), fmt.Errorf("the response is truncated (%v)", readErr))
		case d.file.size >= barThreshold && d.have < d.file.size:
			d.line.Say("%s", (*lazyBar)(d))
		}
	}
	return nil
}

// lazyBar formats the bar only when the line prints it.
type lazyBar download

func (b *lazyBar) String() string { return (*download)(b).bar() }

func (d *download) bar() string {
	const width = 16
	filled := int(d.have * width / d.file.size)
	rate := float64(d.received) / max(time.Since(d.started).Seconds(), 1e-3)
	return fmt.Sprintf("%.20s [%s%s] %3d%% %s/%s %s/s", d.file.name, strings.Repeat("#", filled), strings.Repeat("-", width-filled),
		d.have*100/d.file.size, bytesize.Text(d.have), bytesize.Text(d.file.size), bytesize.Text(int64(rate)))
}

// hasChecksum reports whether the file at path matches its ETag. An ETag that is not a known kind of hash, as on some mirrors, matches any
// file.
func hasChecksum(path string, file remoteFile) bool {
	var h hash.Hash
	switch sum, err := hex.DecodeString(file.etag); {
	case err == nil && len(sum) == sha256.Size:
		h = sha256.New()
	case err == nil && len(sum) == sha1.Size:
		h = sha1.New()
		fmt.Fprintf(h, "blob %d\x00", file.size)
	default:
		return true
	}
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	_, err = io.Copy(h, f)
	return err == nil && strings.EqualFold(hex.EncodeToString(h.Sum(nil)), file.etag)
}
