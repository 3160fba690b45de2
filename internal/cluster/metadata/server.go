package metadata

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	maxStored     = 1 << 30 // bytes in one server
	entryOverhead = 128     // what a key costs beside its own bytes and its value's
	maxLease      = 24 * time.Hour
)

// Server is an in-memory metadata service with Mooncake's routes: GET, PUT and DELETE of /metadata?key=KEY, and GET of /health.
// It may be mounted under any prefix. It also has leases (the header Serry-Lease-Ms) and conditional writes (If-Match and
// If-None-Match). It does not authenticate its clients.
type Server struct {
	now      func() time.Time
	capacity int

	mu        sync.Mutex
	items     map[string]item
	bytes     int
	nextSweep time.Time
}

// item is a stored value.
type item struct {
	value   []byte
	expires time.Time // zero if it has no lease
}

func (i item) expired(now time.Time) bool { return !i.expires.IsZero() && now.After(i.expires) }

func cost(key string, value []byte) int { return len(key) + len(value) + entryOverhead }

// writeOnce reports whether Mooncake's servers refuse to replace the key. Its engines rely on that to detect a name used twice.
func writeOnce(key string) bool { return strings.Contains(key, "rpc_meta") }

// NewServer returns an empty server.
func NewServer() *Server {
	return &Server{now: time.Now, capacity: maxStored, items: map[string]item{}}
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	status, body := s.answer(w, r)
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_, _ = w.Write(body)
}

func (s *Server) answer(w http.ResponseWriter, r *http.Request) (int, []byte) {
	switch path.Base(r.URL.Path) {
	case "health":
		return http.StatusOK, []byte("OK")
	case "metadata":
	default:
		return http.StatusNotFound, []byte("the routes are /metadata?key=KEY and /health")
	}
	key := r.URL.Query().Get("key")
	if err := checkKey(key); err != nil {
		return http.StatusBadRequest, []byte(err.Error())
	}
	var value []byte
	var lease time.Duration
	switch r.Method {
	case http.MethodGet, http.MethodHead, http.MethodDelete:
	case http.MethodPut:
		var err error
		if text := r.Header.Get(leaseHeader); text != "" {
			ms, err := strconv.ParseInt(text, 10, 64)
			if err != nil || ms <= 0 || ms > maxLease.Milliseconds() {
				return http.StatusBadRequest, fmt.Appendf(nil, "%s must be 1 to %d", leaseHeader, maxLease.Milliseconds())
			}
			lease = time.Duration(ms) * time.Millisecond
		}
		if r.ContentLength <= MaxValue {
			value, err = io.ReadAll(http.MaxBytesReader(w, r.Body, MaxValue))
		}
		if _, large := errors.AsType[*http.MaxBytesError](err); large || r.ContentLength > MaxValue {
			return http.StatusRequestEntityTooLarge, fmt.Appendf(nil, "a value has at most %d bytes", MaxValue)
		} else if err != nil {
			return http.StatusBadRequest, []byte("the body is incomplete")
		}
	default:
		w.Header().Set("Allow", "GET, HEAD, PUT, DELETE")
		return http.StatusMethodNotAllowed, []byte("use GET, PUT or DELETE")
	}
	return s.apply(r.Method, key, r.Header, bytes.Clone(value), lease)
}

// apply runs one valid request.
func (s *Server) apply(method, key string, header http.Header, value []byte, lease time.Duration) (int, []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	s.expire(key, now)
	old, exists := s.items[key]
	match := header.Get("If-Match")
	switch {
	case !exists && method != http.MethodPut:
		return http.StatusNotFound, []byte("metadata not found")
	case method == http.MethodGet || method == http.MethodHead:
		return http.StatusOK, old.value
	case exists && header.Get("If-None-Match") == "*", match != "" && (!exists || match != tag(old.value)):
		return http.StatusPreconditionFailed, []byte("metadata has changed")
	case method == http.MethodDelete:
		s.remove(key)
		return http.StatusOK, []byte("metadata deleted")
	case exists && match == "" && writeOnce(key) && !bytes.Equal(old.value, value):
		return http.StatusBadRequest, []byte("Duplicate rpc_meta key not allowed")
	}
	growth := cost(key, value)
	if exists {
		growth -= cost(key, old.value)
	}
	if s.bytes+growth > s.capacity {
		return http.StatusInsufficientStorage, fmt.Appendf(nil, "the server is full (%d bytes); delete unused keys", s.capacity)
	}
	stored := item{value: value}
	if lease > 0 {
		stored.expires = now.Add(lease)
	}
	s.items[key], s.bytes = stored, s.bytes+growth
	return http.StatusOK, []byte("metadata updated")
}

// expire removes key if its lease has expired. Once per leaseTime, it also removes all other expired keys.
func (s *Server) expire(key string, now time.Time) {
	if s.items[key].expired(now) {
		s.remove(key)
	}
	if now.Before(s.nextSweep) {
		return
	}
	s.nextSweep = now.Add(leaseTime)
	for key, i := range s.items {
		if i.expired(now) {
			s.remove(key)
		}
	}
}

func (s *Server) remove(key string) {
	s.bytes -= cost(key, s.items[key].value)
	delete(s.items, key)
}
