package admin

import (
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

// named returns the segments that have one of the names or IDs.
func named(segments []info.Segment, names ...string) []info.Segment {
	return slices.DeleteFunc(slices.Clone(segments), func(s info.Segment) bool {
		return !slices.Contains(names, s.Name) && !slices.Contains(names, s.ID)
	})
}

// mounted returns what Mooncake calls segments: the memory segments that are not away.
func (s *Server) mounted() ([]info.Segment, error) {
	pool, err := leading(s.master)
	return slices.DeleteFunc(slices.Clone(pool.Segments), func(s info.Segment) bool { return s.Disk || s.State == "away" }), err
}

// requested returns the mounted memory segments that the query parameter "segment" names.
func (s *Server) requested(r *http.Request) ([]info.Segment, error) {
	all, err := s.mounted()
	all = named(all, r.URL.Query().Get("segment"))
	if err == nil && len(all) == 0 {
		err = store.ErrNoSegment
	}
	return all, err
}

// Mooncake's numbers for two states of a segment.
const (
	statusDraining = 2
	statusDrained  = 3
)

// mooncakeStatus returns the number and the name that Mooncake has for the state of a segment.
func (s *Server) mooncakeStatus(segment *info.Segment) (int, string) {
	switch {
	case segment.State == "mounting":
		return 0, "UNDEFINED"
	case segment.State != "draining":
		return 1, "OK"
	case s.drains.drained(segment):
		return statusDrained, "DRAINED"
	}
	return statusDraining, "DRAINING"
}

func (s *Server) allSegments(w http.ResponseWriter, _ *http.Request) error {
	all, err := s.mounted()
	if err != nil {
		return err
	}
	var lines []string
	for _, segment := range all {
		lines = append(lines, segment.Name+"\n")
	}
	slices.Sort(lines)
	return writeText(w, strings.Join(slices.Compact(lines), ""))
}

func (s *Server) segmentsDetail(w http.ResponseWriter, _ *http.Request) error {
	all, err := s.mounted()
	if err != nil {
		return err
	}
	details := []fields{}
	for _, segment := range all {
		_, status := s.mooncakeStatus(&segment)
		details = append(details, fields{
			"segment_name": segment.Name, "segment_id": segment.ID, "client_id": segment.Address, "base_address": "0x0", "size_bytes": segment.Size,
			"size_human": bytesize.Text(segment.Size), "te_endpoint": segment.Address, "protocol": "tcp", "status": status, "allocator_used_bytes": segment.Used,
			"allocator_capacity_bytes": segment.Size, "allocator_usage_percent": 100 * float64(segment.Used) / float64(max(1, segment.Size)),
		})
	}
	return writeJSON(w, fields{"total_segments": len(details), "segments": details})
}

func (s *Server) querySegment(w http.ResponseWriter, r *http.Request) error {
	all, err := s.requested(r)
	if err != nil {
		return err
	}
	memory, _ := Tiers(all)
	return writeText(w, fmt.Sprintf("%s\nUsed(bytes): %d\nCapacity(bytes) : %d\n", all[0].Name, memory.Used, memory.Size))
}

func (s *Server) segmentStatus(w http.ResponseWriter, r *http.Request) error {
	all, err := s.requested(r)
	if err != nil {
		return err
	}
	number, name := s.mooncakeStatus(&all[0])
	for _, other := range named(s.master.Status().Segments, r.URL.Query().Get("segment")) {
		if number == statusDrained && other.Copies > 0 { // a disk with the same name may still hold copies
			number, name = statusDraining, "DRAINING"
		}
	}
	return writeJSON(w, fields{"success": true, "segment": all[0].Name, "status": number, "status_name": name, "error_code": 0, "error_message": ""})
}

func (s *Server) forget(w http.ResponseWriter, r *http.Request) error {
	query, err := parameters(r, "segment")
	if err != nil {
		return err
	}
	if query.Get("segment") == "" {
		return invalid("want ?segment=NAME or ?segment=ID")
	}
	pool, err := leading(s.master)
	if err != nil {
		return err
	}
	if all := named(pool.Segments, query.Get("segment")); len(all) > 0 && !slices.ContainsFunc(all, func(s info.Segment) bool { return s.State == "away" }) {
		return &apiError{http.StatusConflict, codeUnavailable, "the segment is in use; only one that is away can be forgotten"}
	}
	if err := s.master.Forget(r.Context(), query.Get("segment")); err != nil {
		return err
	}
	return writeJSON(w, fields{"success": true})
}
