package rma

import (
	"context"
	"errors"
	"fmt"
	"net"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/region"
)

var errNotMappable = fmt.Errorf("only a region in shared memory on this host can be mapped: %w", errors.ErrUnsupported)

// Map implements device.Remote.
func (r *Remote) Map(ctx context.Context, key device.Key) ([]byte, func(), error) {
	if r.route.SameHost == nil {
		return nil, nil, errNotMappable
	}
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	c, err := r.route.SameHost.Dial(ctx)
	if err != nil {
		return nil, nil, err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.Close() })()
	socket, ok := c.(*net.UnixConn)
	if !ok {
		return nil, nil, errNotMappable
	}
	answer, err := exchange(c, hello{flags: flagMap, words: [4]uint64{key.ID, key.Secret}})
	size, fileSize := answer.words[0], answer.words[1]
	switch {
	case err != nil:
		return nil, nil, errors.Join(ctx.Err(), err)
	case answer.status == statusFault || size > fileSize:
		return nil, nil, errNotMappable
	case answer.status != statusOK:
		return nil, nil, statusErrors[answer.status]
	}
	segment, err := receiveSegment(socket, int(fileSize))
	if err != nil {
		return nil, nil, err
	}
	return segment.Bytes()[:size:size], func() { _ = segment.Close() }, nil
}

// serveMapping answers Map.
func serveMapping(c net.Conn, key device.Key, table *region.Table) error {
	socket, sameHost := c.(*net.UnixConn)
	fd, fileSize := -1, int64(0)
	table.RLock()
	span, err := table.Span(key)
	if err == nil && (!span.Shared || !sameHost) {
		err = errNotMappable
	}
	if err == nil {
		fd, fileSize, err = reopenReadOnly(span.FD)
	}
	table.RUnlock()
	if err != nil {
		_, err = c.Write(hello{status: statusOf(err)}.encode())
		return err
	}
	defer unix.Close(fd)
	if _, err := c.Write(hello{words: [4]uint64{uint64(len(span.Bytes)), uint64(fileSize)}}.encode()); err != nil {
		return err
	}
	return sendFile(socket, fd)
}
