//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/store"
)

// mooncakeRequest is the JSON form of an infrequent call of mooncake.store. Call names the call, and decides which other fields are used.
type mooncakeRequest struct {
	Call          string
	Key           []byte // a key or a pattern
	Address, Size uint64
	Add, Drop     []string // the segments on which replicate adds and drops replicas, by name
	Segment       string   // the ID of the segment to unmount
	Seconds       int32
	KeepLeased    bool
}

// mooncakeSegment describes one of the client's segments in the answer to describe.
type mooncakeSegment struct {
	ID   string `json:"id"`
	Disk bool   `json:"disk"`
}

//export goMooncakeStoreControl
func goMooncakeStoreControl(id C.uint64_t, request C.text_in) *C.char {
	var value any
	code := withMooncakeStore(id, func(x *mooncakeStore) (err error) {
		var r mooncakeRequest
		if err := json.Unmarshal([]byte(C.GoString(request)), &r); err != nil {
			return fmt.Errorf("%w: %w", store.ErrInvalid, err)
		}
		if value, err = x.control(x.outage.context(), &r); err != nil {
			value = err.Error()
		}
		return err
	})
	answer, _ := json.Marshal([]any{code, value}) // plain data
	return C.CString(string(answer))
}

func (x *mooncakeStore) control(ctx context.Context, r *mooncakeRequest) (any, error) {
	switch r.Call {
	case "describe":
		segments := []mooncakeSegment{}
		for _, s := range x.Segments() {
			segments = append(segments, mooncakeSegment{s.ID(), s.Disk()})
		}
		return map[string]any{
			"name": x.Name(), "address": x.Engine().Addr(), "master": x.MasterAddr(), "cluster": x.Cluster(),
			"connected": x.Connected(), "stats": x.Stats(), "segments": segments,
		}, nil
	case "register":
		return nil, x.register(r.Address, r.Size)
	case "unregister":
		return nil, x.unregister(r.Address)
	case "drain_memory":
		x.drain(ctx, x.DrainMemory, time.Duration(r.Seconds)*time.Second)
		return nil, nil
	case "unmount":
		return nil, x.unmount(ctx, r.Segment, time.Duration(r.Seconds)*time.Second)
	}
	if ctx.Err() != nil {
		return nil, errMasterLost
	}
	switch r.Call {
	case "stat":
		return x.Stat(ctx, string(r.Key))
	case "status":
		return x.Status(ctx)
	case "replicate":
		return nil, x.Replicate(ctx, string(r.Key), r.Add, r.Drop)
	case "remove_matching":
		return x.RemoveMatching(ctx, string(r.Key), store.RemoveOptions{KeepLeased: r.KeepLeased})
	case "allocate":
		return segmentID(x.Allocate(ctx, int64(r.Size)))
	case "mount":
		memory, err := memoryAt(r.Address, r.Size)
		if err != nil {
			return nil, err
		}
		return segmentID(x.Mount(ctx, memory))
	}
	return nil, fmt.Errorf("%w: unknown call %q; install the same version of serry and serry-mooncake", store.ErrInvalid, r.Call)
}

func segmentID(s *store.Segment, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	return s.ID(), nil
}

// unmount withdraws a segment, after it has spent up to the grace period on moving its objects elsewhere.
func (x *mooncakeStore) unmount(ctx context.Context, id string, grace time.Duration) error {
	segments := x.Segments()
	i := slices.IndexFunc(segments, func(s *store.Segment) bool { return s.ID() == id })
	if i < 0 {
		return fmt.Errorf("%w: this store has no segment %q", store.ErrNoSegment, id)
	}
	if grace > 0 {
		x.drain(ctx, segments[i].Drain, grace)
	}
	return segments[i].Unmount()
}

// drain spends up to the grace period on moving objects elsewhere.
func (x *mooncakeStore) drain(ctx context.Context, move func(context.Context) error, grace time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	if err := move(ctx); err != nil {
		x.log.Warn("mooncake.store: some objects were not moved out of a segment that leaves", "err", err)
	}
}
