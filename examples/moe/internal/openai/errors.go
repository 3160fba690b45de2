package openai

import (
	"errors"
	"fmt"
	"net/http"
)

// apiError is an error in OpenAI's format, with its HTTP status.
type apiError struct {
	status  int
	Message string  `json:"message"`
	Type    string  `json:"type"`
	Param   *string `json:"param"`
	Code    *string `json:"code"`
}

// errorBody is the JSON object in which an error is sent.
type errorBody struct {
	Error *apiError `json:"error"`
}

func (e *apiError) Error() string { return e.Message }

// newError returns an error; an empty code or param becomes null.
func newError(status int, code, param, format string, args ...any) *apiError {
	e := &apiError{status: status, Message: fmt.Sprintf(format, args...), Type: "invalid_request_error"}
	switch {
	case status == http.StatusTooManyRequests:
		e.Type = "rate_limit_error"
	case status >= 500:
		e.Type = "server_error"
	}
	if code != "" {
		e.Code = &code
	}
	if param != "" {
		e.Param = &param
	}
	return e
}

// invalid reports a parameter with a wrong type or value. The message is the parameter's name followed by the format.
func invalid(param, format string, args ...any) *apiError {
	return newError(http.StatusBadRequest, "invalid_value", param, "%s %s", param, fmt.Sprintf(format, args...))
}

// asAPIError gives the errors of an Engine their status and code.
func asAPIError(err error) *apiError {
	if e, ok := errors.AsType[*apiError](err); ok {
		return e
	}
	switch {
	case errors.Is(err, ErrQueueFull):
		return newError(http.StatusTooManyRequests, "queue_full", "", "%v; retry later", err)
	case errors.Is(err, ErrTooLarge):
		return newError(http.StatusBadRequest, "context_length_exceeded", "", "%v", err)
	case errors.Is(err, ErrUnavailable):
		return newError(http.StatusServiceUnavailable, "unavailable", "", "%v", err)
	}
	return newError(http.StatusInternalServerError, "", "", "%v", err)
}

// excerpt shortens a client's text for an error message.
func excerpt(s string) string {
	if short := fmt.Sprintf("%.80s", s); len(short) < len(s) {
		return short + "..."
	}
	return s
}
