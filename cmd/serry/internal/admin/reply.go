package admin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

// Mooncake's error codes.
const (
	codeInternal      = -1
	codeNoSegment     = -101
	codeNoSpace       = -200
	codeInvalid       = -600
	codeIllegalClient = -601
	codeNotFound      = -704
	codeUnavailable   = -1010
	codeNoJob         = -1402
)

const maxBody = 1 << 20

// fields is a JSON object.
type fields = map[string]any

// apiError is an error with the HTTP status and the Mooncake error code of its reply.
type apiError struct {
	status, code int
	text         string
}

func (e *apiError) Error() string { return e.text }

func invalid(format string, a ...any) error {
	return &apiError{http.StatusBadRequest, codeInvalid, fmt.Sprintf(format, a...)}
}

// classify maps an error to its HTTP status and code. It uses Mooncake's texts for the errors whose text Mooncake's clients compare.
func classify(err error) *apiError {
	var known *apiError
	switch {
	case errors.As(err, &known):
		return known
	case errors.Is(err, store.ErrNotFound):
		return &apiError{http.StatusNotFound, codeNotFound, "OBJECT_NOT_FOUND"}
	case errors.Is(err, store.ErrNoSegment):
		return &apiError{http.StatusNotFound, codeNoSegment, "SEGMENT_NOT_FOUND"}
	case errors.Is(err, store.ErrInvalid):
		return &apiError{http.StatusBadRequest, codeInvalid, err.Error()}
	case errors.Is(err, store.ErrNoSpace):
		return &apiError{http.StatusConflict, codeNoSpace, err.Error()}
	case errors.Is(err, store.ErrUnavailable), errors.Is(err, store.ErrUncertain), errors.Is(err, context.DeadlineExceeded):
		return &apiError{http.StatusServiceUnavailable, codeUnavailable, err.Error()}
	}
	return &apiError{http.StatusInternalServerError, codeInternal, err.Error()}
}

func writeError(w http.ResponseWriter, err error) {
	e := classify(err)
	if e.status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	w.Header().Set("Content-Type", "application/json; charset=utf-8")
	w.WriteHeader(e.status)
	_ = json.NewEncoder(w).Encode(fields{"success": false, "error_code": e.code, "error_message": e.text})
}

// writeJSON sends a reply. Like writeText it always returns nil, so that a route can return its result. A failed write only means that the
// client has gone.
func writeJSON(w http.ResponseWriter, value any) error {
	w.Header().Set("Content-Type", "application/json; charset=utf-8")
	_ = json.NewEncoder(w).Encode(value)
	return nil
}

func writeText(w http.ResponseWriter, text string) error {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = io.WriteString(w, text)
	return nil
}

// readJSON decodes the body of a request, which may begin with a BOM. It returns a warning for each field that is not one of known. Such a
// field is no error, because clients of Mooncake send some that have no meaning here.
func readJSON(w http.ResponseWriter, r *http.Request, into any, known ...string) (warnings []string, _ error) {
	var given map[string]json.RawMessage
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBody))
	if err == nil {
		body = bytes.TrimPrefix(body, []byte("\ufeff"))
		err = cmp.Or(json.Unmarshal(body, into), json.Unmarshal(body, &given))
	}
	if err != nil {
		return nil, invalid("the body is not the JSON that this route takes: %v", err)
	}
	for _, name := range slices.Sorted(maps.Keys(given)) {
		if !slices.Contains(known, strings.ToLower(name)) {
			warnings = append(warnings, fmt.Sprintf("ignoring the field %q; this route takes %s", name, strings.Join(known, ", ")))
		}
	}
	return warnings, nil
}

// withWarnings adds the warnings of readJSON to a reply, if there are any.
func withWarnings(f fields, warnings []string) fields {
	if len(warnings) > 0 {
		f["warnings"] = warnings
	}
	return f
}

// parameters returns the query of a call that changes something. It refuses a malformed, empty or unknown parameter, because a default would
// then apply the change to the wrong thing.
func parameters(r *http.Request, known ...string) (url.Values, error) {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return nil, invalid("malformed query: %v", err)
	}
	for name := range query {
		if !slices.Contains(known, name) {
			return nil, invalid("unknown parameter %q; this route takes %s", name, strings.Join(known, ", "))
		}
		if len(query[name]) > 1 || query.Get(name) == "" {
			return nil, invalid("the parameter %s needs exactly one value", name)
		}
	}
	return query, nil
}

// leading returns the master's status, and an error if the master is a standby.
func leading(m *master.Master) (info.Pool, error) {
	pool := m.Status()
	if pool.Role == "standby" {
		return pool, fmt.Errorf("%w: this master is a standby; ask the leader", store.ErrUnavailable)
	}
	return pool, nil
}
