package admin

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

const (
	drainTimeout = time.Hour
	keptJobs     = 1000 // the number of jobs from which the oldest finished one is forgotten
)

// jobState is the state of a drain job, numbered as in Mooncake's API.
type jobState int

const (
	running jobState = 2 + iota
	succeeded
	failed
	canceled
)

func (s jobState) String() string {
	return [...]string{"RUNNING", "SUCCEEDED", "FAILED", "CANCELED"}[s-running]
}

// job is one drain that was requested over HTTP. drains.mu guards the fields that change.
type job struct {
	id            string
	segments      []string // the names or IDs from the request
	ids           []string
	created       time.Time
	before        Usage
	evictedBefore int64 // the objects that earlier drains of its segments had evicted
	stop          context.CancelFunc
	done          chan struct{}

	// These are set when the job ends.
	state   jobState
	ended   time.Time
	after   Usage
	message string
}

// drains runs calls of Master.Drain in the background, and remembers their outcomes.
type drains struct {
	master *master.Master
	ctx    context.Context
	stop   context.CancelFunc
	tasks  sync.WaitGroup

	mu   sync.Mutex
	jobs []*job
}

func newDrains(m *master.Master) *drains {
	d := &drains{master: m}
	d.ctx, d.stop = context.WithCancel(context.Background())
	return d
}

func (d *drains) close() {
	d.mu.Lock()
	d.stop()
	d.mu.Unlock()
	d.tasks.Wait()
}

// usage returns what a job's segments hold now, and how many objects their drains have evicted.
func (d *drains) usage(j *job) (u Usage, evicted int64) {
	for _, s := range named(d.master.Status().Segments, j.ids...) {
		u.add(&s)
		evicted += s.DrainEvictions
	}
	return u, evicted
}

func (d *drains) create(w http.ResponseWriter, r *http.Request) error {
	var request struct {
		Segments []string `json:"segments"`
		Targets  []string `json:"target_segments"`
	}
	warnings, err := readJSON(w, r, &request, "segments", "target_segments")
	if err != nil {
		return err
	}
	if len(request.Segments) == 0 {
		return invalid(`want a body such as {"segments": ["NAME"]}`)
	}
	pool, err := leading(d.master)
	if err != nil {
		return err
	}
	present := slices.DeleteFunc(slices.Clone(pool.Segments), func(s info.Segment) bool { return s.State == "away" })
	for _, name := range slices.Concat(request.Segments, request.Targets) {
		if len(named(present, name)) == 0 {
			return store.ErrNoSegment
		}
	}
	sources := named(present, request.Segments...)
	if both := named(sources, request.Targets...); len(both) > 0 {
		return invalid("the segment %q is both a source and a target", both[0].Name)
	}
	j := &job{id: rand.Text(), segments: request.Segments, created: time.Now(), state: running, done: make(chan struct{})}
	for _, s := range sources {
		j.ids = append(j.ids, s.ID)
	}
	j.before, j.evictedBefore = d.usage(j)
	if err := d.start(j, request.Targets); err != nil {
		return err
	}
	return writeJSON(w, withWarnings(fields{"success": true, "job_id": j.id, "status": "CREATED", "error_code": 0, "error_message": ""}, warnings))
}

func (d *drains) start(j *job, targets []string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ctx.Err() != nil {
		return store.ErrUnavailable
	}
	for _, other := range d.jobs {
		if other.state == running && slices.ContainsFunc(other.ids, func(id string) bool { return slices.Contains(j.ids, id) }) {
			return &apiError{http.StatusConflict, codeUnavailable, fmt.Sprintf("job %s is draining one of these segments", other.id)}
		}
	}
	if oldest := slices.IndexFunc(d.jobs, func(j *job) bool { return j.state != running }); len(d.jobs) >= keptJobs && oldest >= 0 {
		d.jobs = slices.Delete(d.jobs, oldest, oldest+1)
	}
	ctx, stop := context.WithTimeout(d.ctx, drainTimeout)
	j.stop, d.jobs = stop, append(d.jobs, j)
	d.tasks.Go(func() {
		defer bug.Caught()
		defer close(j.done)
		defer stop()
		err := d.master.Drain(ctx, j.segments, targets)
		after, evicted := d.usage(j)
		d.mu.Lock()
		defer d.mu.Unlock()
		j.ended, j.after = time.Now(), after
		switch {
		case err == nil && evicted > j.evictedBefore:
			j.state, j.message = succeeded, fmt.Sprintf("the segments are empty; the pool was full, so %d objects were evicted, the least recently used first",
				evicted-j.evictedBefore)
		case err == nil:
			j.state, j.message = succeeded, "every object in these segments has a copy elsewhere"
		case errors.Is(ctx.Err(), context.Canceled):
			j.state, j.message = canceled, fmt.Sprintf("the job was canceled; %d stripes stay, and %d objects were evicted", after.Copies, max(0, evicted-j.evictedBefore))
		default:
			j.state, j.message = failed, err.Error()
		}
	})
	return nil
}

// drained reports whether the drain of a segment is complete: its latest job has succeeded, or it has no job and is empty.
func (d *drains) drained(s *info.Segment) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, j := range slices.Backward(d.jobs) {
		if slices.Contains(j.ids, s.ID) {
			return j.state == succeeded
		}
	}
	return s.Copies == 0
}

// find returns a copy of the job that a request names.
func (d *drains) find(r *http.Request) (job, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, j := range d.jobs {
		if j.id == r.URL.Query().Get("job_id") {
			return *j, nil
		}
	}
	return job{}, &apiError{http.StatusNotFound, codeNoJob, "JOB_NOT_FOUND"}
}

// query answers with the progress of a job. Mooncake's "units" are the copies in the segments.
func (d *drains) query(w http.ResponseWriter, r *http.Request) error {
	j, err := d.find(r)
	if err != nil {
		return err
	}
	var active, lost int64
	switch j.state {
	case running:
		j.ended, j.message = time.Now(), "copying objects"
		j.after, _ = d.usage(&j)
		active = j.after.Copies
	case succeeded:
		j.after = Usage{}
	case failed:
		lost = j.after.Copies
	}
	return writeJSON(w, fields{
		"success": true, "job_id": j.id, "type": 0, "type_name": "DRAIN", "status": int(j.state), "status_name": j.state.String(),
		"created_at_ms_epoch": j.created.UnixMilli(), "last_updated_at_ms_epoch": j.ended.UnixMilli(), "segments": j.segments,
		"succeeded_units": max(0, j.before.Copies-j.after.Copies), "failed_units": lost, "blocked_units": 0, "active_units": active,
		"migrated_bytes": max(0, j.before.Used-j.after.Used), "message": j.message, "error_code": 0, "error_message": "",
	})
}

func (d *drains) cancel(w http.ResponseWriter, r *http.Request) error {
	j, err := d.find(r)
	if err != nil {
		return err
	}
	j.stop()
	select {
	case <-j.done:
	case <-r.Context().Done():
		return r.Context().Err()
	}
	if j, err = d.find(r); err != nil {
		return err
	}
	if j.state != canceled {
		return &apiError{http.StatusConflict, codeUnavailable, "the job has ended: " + j.state.String()}
	}
	return writeJSON(w, fields{"success": true, "job_id": j.id, "status": j.state.String(), "error_code": 0, "error_message": ""})
}
