package drill

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy"
)

const maxAnswer = 32 << 20

// Client calls one proxy.
type Client struct {
	URL             string // a result of ParseURL
	AdminToken, Key string
	Timeout         time.Duration // for each request
	Routes          []string      // a result of ParseRoutes; nil for all
}

// ParseURL returns a proxy's root. It also accepts HOST:PORT, and the base URL of an OpenAI client.
func ParseURL(text string) (string, error) {
	text = strings.TrimSpace(text)
	if !strings.Contains(text, "://") {
		text = "http://" + text
	}
	u, err := url.Parse(text)
	if err != nil || strings.Trim(u.Hostname(), "0123456789") == "" || !slices.Contains([]string{"http", "https"}, u.Scheme) {
		return "", errors.New("want the proxy's URL, such as http://127.0.0.1:8000")
	}
	if u.User != nil || u.RawQuery != "" {
		return "", errors.New("the proxy's URL must have no password or query; the token goes in SERRY_ADMIN_TOKEN")
	}
	return u.Scheme + "://" + u.Host + strings.TrimSuffix(strings.TrimRight(u.EscapedPath(), "/"), "/v1"), nil
}

// call sends one request, and follows no redirect. It is a POST if it has a body.
func (c *Client) call(ctx context.Context, path, bearer string, body []byte) (status int, answer []byte, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, c.Timeout, fmt.Errorf("no end within --timeout (%v)", c.Timeout))
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, c.URL+path, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	if bearer != "" {
		request.Header.Set("Authorization", "Bearer "+bearer)
	}
	if body != nil {
		request.Method = http.MethodPost
		request.Header.Set(proxy.DrillKeyHeader, c.Key)
	}
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(request)
	if err == nil {
		defer response.Body.Close()
		answer, err = io.ReadAll(io.LimitReader(response.Body, maxAnswer))
	}
	if err != nil {
		return 0, nil, fmt.Errorf("%s: %w", c.URL, cmp.Or(context.Cause(ctx), err))
	}
	return response.StatusCode, answer, nil
}

// Instances returns the proxy's instances, with one row for all ranks of a server.
func (c *Client) Instances(ctx context.Context) (rows []proxy.InstanceStatus, err error) {
	status, answer, err := c.call(ctx, "/instances", c.AdminToken, nil)
	switch {
	case err != nil:
		return nil, err
	case gjson.GetBytes(answer, "error.code").Str == "admin_token" && status == http.StatusUnauthorized:
		return nil, fmt.Errorf("%s needs its admin token: set SERRY_ADMIN_TOKEN to the proxy's value", c.URL)
	case gjson.GetBytes(answer, "error.code").Str == "admin_token":
		return nil, fmt.Errorf("%s: %s", c.URL, gjson.GetBytes(answer, "error.message").Str)
	case status != http.StatusOK || json.Unmarshal(answer, &rows) != nil:
		return nil, fmt.Errorf("%s is not serry proxy: /instances has status %d and no list; "+
			"give the proxy's own URL, and not that of an engine or a router", c.URL, status)
	case len(rows) > 0 && !gjson.GetBytes(answer, "0.peers").Exists():
		return nil, fmt.Errorf("the proxy at %s is of release 0.3.0 or older; upgrade it", c.URL)
	}
	return slices.CompactFunc(rows, func(a, b proxy.InstanceStatus) bool { return a.URL == b.URL && a.Role == b.Role }), nil
}

// model is a name that clients may ask for.
type model struct {
	name    string
	adapter bool
}

// models returns an instance's model and its adapters. A router may have several models.
func (c *Client) models(ctx context.Context, row proxy.InstanceStatus) (models []model, err error) {
	if len(row.Models) > 0 {
		models = []model{{name: row.Models[0]}}
		for _, name := range row.Adapters {
			models = append(models, model{name, true})
		}
		return models, nil
	}
	status, answer, err := c.call(ctx, "/v1/models", c.Key, nil)
	for _, listed := range gjson.GetBytes(answer, "data").Array() {
		models = append(models, model{listed.Get("id").Str, listed.Get("parent").Str != ""})
	}
	if err == nil && models == nil {
		err = fmt.Errorf("/v1/models has status %d and lists no model", status)
	}
	return models, err
}
