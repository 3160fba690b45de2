package catalog

import (
	"cmp"
	"maps"
	"slices"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// maxFaults bounds the disks of one owner whose faults are kept.
const maxFaults = 256

func (w *Owner) noteFault(h protocol.DiskHealth) {
	if w.faults == nil {
		w.faults = map[string]protocol.DiskHealth{}
	}
	if _, known := w.faults[h.Path]; known || len(w.faults) < maxFaults {
		w.faults[h.Path] = h
	}
}

// withFaults adds what the owners have reported of their disks to the descriptions of the segments. A disk that its owner could not
// open gets a description of its own, unless it is known from an earlier mount.
func (x *Owners) withFaults(segments []info.Segment) []info.Segment {
	for _, w := range slices.SortedFunc(maps.Keys(x.all), func(a, b *Owner) int { return cmp.Compare(a.number, b.number) }) {
		for _, path := range slices.Sorted(maps.Keys(w.faults)) {
			h, i := w.faults[path], x.findDisk(segments, w, path)
			if i < 0 && h.Problem == "" {
				continue
			}
			if i < 0 {
				i, segments = len(segments), append(segments, info.Segment{Name: w.name, Host: w.hostname, Disk: true, State: "away", Path: path})
			}
			s := &segments[i]
			s.Error, s.IOErrors = h.Problem, h.Errors
			if s.Error != "" && s.State == "ok" {
				s.State = "failing"
			}
		}
	}
	markReplacedDisks(segments)
	return segments
}

// markReplacedDisks gives an error to each absent disk at whose path its host now has another. That is how
// an SSD that has failed to mount looks: its owner has made a new disk below the empty mount point.
func markReplacedDisks(segments []info.Segment) {
	for i := range segments {
		old := &segments[i]
		if old.State != "away" || old.Path == "" || old.Error != "" {
			continue
		}
		if slices.ContainsFunc(segments, func(s info.Segment) bool {
			sameHost := s.Name == old.Name || s.Host == old.Host
			return sameHost && s.Path == old.Path && s.State != "away"
		}) {
			old.Error = "another disk is at its path; if its file system is not mounted, mount it and restart the " +
				"owner; otherwise give this disk up with POST /api/v1/segments/forget?segment=" + old.ID
		}
	}
}

// findDisk returns the index in segments of the disk that an owner has mounted at a path, or else of an absent disk that was there, or -1.
func (x *Owners) findDisk(segments []info.Segment, w *Owner, path string) int {
	for _, d := range x.disks {
		if d.Path == path && string(d.Owner) == string(w.address) {
			return slices.IndexFunc(segments, func(s info.Segment) bool { return s.ID == d.ID.String() })
		}
	}
	return slices.IndexFunc(segments, func(s info.Segment) bool {
		return s.State == "away" && s.Path == path && s.Error == "" && (s.Name == w.name || s.Host == w.hostname)
	})
}
