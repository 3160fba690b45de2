package metadata

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
)

// leaseHeader carries the lease of a PUT, in milliseconds. Mooncake's servers ignore it, as they do If-Match and If-None-Match.
const leaseHeader = "Serry-Lease-Ms"

// tag returns the HTTP entity tag of a value.
func tag(value []byte) string { return fmt.Sprintf(`"%x"`, sha256.Sum256(value)) }

// httpBackend is a client of Server or of one of Mooncake's HTTP metadata servers.
type httpBackend struct {
	url    *url.URL
	client *http.Client
	lease  time.Duration
}

func newHTTP(address string, lease time.Duration) (backend, error) {
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" { // the parser's error would show the password
		return nil, fmt.Errorf("malformed URL: %w", ErrURL)
	}
	u.Path = strings.TrimRight(u.Path, "/")
	if u.Path == "" {
		u.Path = "/metadata"
	}
	return &httpBackend{url: u, lease: lease, client: &http.Client{
		Transport:     &http.Transport{DialContext: (&net.Dialer{Control: fork.Control}).DialContext, IdleConnTimeout: lease},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}, nil
}

// statusError is an HTTP answer other than 200.
type statusError struct {
	method string
	status int
	body   []byte
}

func (e *statusError) Error() string {
	text := fmt.Sprintf("%s was answered with %d %s: %.200q", e.method, e.status, http.StatusText(e.status), bytes.TrimSpace(e.body))
	if e.status == http.StatusNotFound || e.status == http.StatusMethodNotAllowed {
		text += "; check the path of the URL, which is usually /metadata"
	}
	return text
}

func hasStatus(err error, status int) bool {
	e, ok := errors.AsType[*statusError](err)
	return ok && e.status == status
}

func (h *httpBackend) request(ctx context.Context, method, key string, header http.Header, body []byte) ([]byte, error) {
	u := *h.url
	query := u.Query()
	query.Set("key", key)
	u.RawQuery = strings.ReplaceAll(query.Encode(), "+", "%20")
	r, err := http.NewRequestWithContext(ctx, method, u.String(), bytes.NewReader(body))
	if err != nil {
		return nil, fmt.Errorf("malformed URL: %w", ErrURL)
	}
	if header != nil {
		r.Header = header
	}
	answer, err := h.client.Do(r)
	if e, ok := errors.AsType[*url.Error](err); ok {
		err = e.Err // without the URL and its secrets
	}
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	value, err := io.ReadAll(io.LimitReader(answer.Body, MaxValue+1))
	switch {
	case err != nil:
		return nil, err
	case answer.StatusCode != http.StatusOK:
		return nil, &statusError{method, answer.StatusCode, value}
	case len(value) > MaxValue:
		return nil, fmt.Errorf("the value is larger than %d bytes", MaxValue)
	}
	return value, nil
}

func (h *httpBackend) get(ctx context.Context, key string) ([]byte, error) {
	value, err := h.request(ctx, http.MethodGet, key, nil, nil)
	if hasStatus(err, http.StatusNotFound) {
		return nil, nil
	}
	return value, err
}

func (h *httpBackend) swap(ctx context.Context, key string, old, value []byte) error {
	err := h.write(ctx, key, old, value)
	if !hasStatus(err, http.StatusBadRequest) || !writeOnce(key) {
		return err
	}
	if old == nil {
		return errConflict
	}
	// Mooncake's servers replace such a key only after it has been deleted.
	if err := h.write(ctx, key, old, nil); err != nil {
		return err
	}
	return h.swap(ctx, key, nil, value)
}

func (h *httpBackend) renew(ctx context.Context, key string, value []byte) error {
	err := h.write(ctx, key, value, value)
	if hasStatus(err, http.StatusBadRequest) && writeOnce(key) { // a Mooncake server, which has no leases
		return nil
	}
	return err
}

func (h *httpBackend) write(ctx context.Context, key string, old, value []byte) error {
	header := http.Header{"If-None-Match": {"*"}}
	if old != nil {
		header = http.Header{"If-Match": {tag(old)}}
	}
	method := http.MethodDelete
	if value != nil {
		method = http.MethodPut
		header.Set("Content-Type", "application/json")
		header.Set(leaseHeader, strconv.FormatInt(h.lease.Milliseconds(), 10))
	}
	_, err := h.request(ctx, method, key, header, value)
	if hasStatus(err, http.StatusPreconditionFailed) || value == nil && hasStatus(err, http.StatusNotFound) {
		return errConflict
	}
	return err
}

func (h *httpBackend) addr() string {
	return net.JoinHostPort(h.url.Hostname(), cmp.Or(h.url.Port(), map[string]string{"http": "80", "https": "443"}[h.url.Scheme]))
}

func (h *httpBackend) close() { h.client.CloseIdleConnections() }
