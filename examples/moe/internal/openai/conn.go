package openai

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os"
	"strconv"
	"time"
)

const (
	// MaxBodyBytes is the limit on a request body.
	MaxBodyBytes = 4 << 20

	// maxDrainBytes is how much of an oversized body is read and discarded. Most clients send the whole body before they
	// read, and would see a reset connection in place of the error.
	maxDrainBytes = 128 << 20
)

// errClientGone means that the client has disconnected or has stopped reading, so no error can be sent.
var errClientGone = errors.New("the client is gone")

// conn reads one request and writes its response, with a deadline on each wait for the client. Setting a deadline fails
// only on writers without a connection, such as recorders in tests, so those errors are ignored.
type conn struct {
	w         http.ResponseWriter
	r         *http.Request
	control   *http.ResponseController
	timeout   time.Duration
	body      []byte
	streaming bool // the headers of an event stream have been sent
}

func (c *conn) readBody() ([]byte, error) {
	_ = c.control.SetReadDeadline(time.Now().Add(c.timeout))
	tooLarge := func() error {
		return newError(http.StatusRequestEntityTooLarge, "request_too_large", "", "the request body is larger than the limit of %d bytes", MaxBodyBytes)
	}
	if n := c.r.ContentLength; n > maxDrainBytes || n > MaxBodyBytes && c.r.Header.Get("Expect") != "" {
		return nil, tooLarge()
	}
	if encoding := c.r.Header.Get("Content-Encoding"); encoding != "" && encoding != "identity" {
		return nil, newError(http.StatusUnsupportedMediaType, "", "", "Content-Encoding %q is not supported; send the body uncompressed", excerpt(encoding))
	}
	body, err := io.ReadAll(io.LimitReader(c.r.Body, MaxBodyBytes+1))
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil, newError(http.StatusRequestTimeout, "request_timeout", "", "the request body did not arrive within %v", c.timeout)
	case err != nil:
		return nil, newError(http.StatusBadRequest, "", "", "cannot read the request body: %v", err)
	case len(body) > MaxBodyBytes:
		_, _ = io.CopyN(io.Discard, c.r.Body, maxDrainBytes)
		return nil, tooLarge()
	}
	_ = c.control.SetReadDeadline(time.Time{}) // if the read deadline expired later, net/http would cancel the request
	return body, nil
}

func (c *conn) write(data []byte) error {
	_ = c.control.SetWriteDeadline(time.Now().Add(c.timeout))
	if _, err := c.w.Write(data); err != nil || c.control.Flush() != nil {
		return errClientGone
	}
	return nil
}

// appendJSON appends a value and a newline. The types of this package always encode.
func appendJSON(data []byte, v any) []byte {
	buf := bytes.NewBuffer(data)
	enc := json.NewEncoder(buf)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(v); err != nil {
		panic(err)
	}
	return buf.Bytes()
}

func (c *conn) writeJSON(status int, v any) error {
	body := appendJSON(nil, v)
	c.w.Header().Set("Content-Type", "application/json")
	c.w.Header().Set("X-Content-Type-Options", "nosniff")
	c.w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	c.w.WriteHeader(status)
	return c.write(body)
}

// startStream sends the headers of a stream of server-sent events.
func (c *conn) startStream() error {
	c.streaming = true
	c.w.Header().Set("Content-Type", "text/event-stream; charset=utf-8")
	c.w.Header().Set("Cache-Control", "no-cache")
	c.w.Header().Set("X-Accel-Buffering", "no")
	return c.write(nil)
}

// Events escape U+0085, because Python's splitlines breaks a line there. encoding/json leaves it unescaped, unlike U+2028 and U+2029.
var nextLine, nextLineEscaped = []byte("\u0085"), []byte(`\u0085`)

func (c *conn) writeEvent(v any) error {
	event := append(appendJSON([]byte("data: "), v), '\n')
	return c.write(bytes.ReplaceAll(event, nextLine, nextLineEscaped))
}

func (c *conn) endStream() error { return c.write([]byte("data: [DONE]\n\n")) }

// writeError sends an error as the response or, in a stream, as its last event.
func (c *conn) writeError(e *apiError) error {
	if c.streaming {
		return errors.Join(c.writeEvent(errorBody{e}), c.endStream())
	}
	if e.status == http.StatusTooManyRequests || e.status == http.StatusServiceUnavailable {
		c.w.Header().Set("Retry-After", "1")
	}
	return c.writeJSON(e.status, errorBody{e})
}
