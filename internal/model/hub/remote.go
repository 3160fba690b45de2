package hub

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
)

var (
	errUnreachable = errors.New("the hub cannot be reached")
	errNotFound    = errors.New("not found")
)

// etagPattern matches the ETags that are safe to use as a blob's file name.
var etagPattern = regexp.MustCompile(`^\w[\w-]{0,127}$`)

// remote makes the HTTP requests for one model.
type remote struct {
	settings
	name   string
	client *http.Client
}

// remoteFile is a file of one commit.
type remoteFile struct {
	name, commit string
	etag         string // a SHA-256 for large files, and git's blob id for the others
	size         int64
}

func newRemote(s settings, name string) *remote {
	r := &remote{settings: s, name: name}
	r.client = &http.Client{Transport: http.DefaultTransport.(*http.Transport).Clone(), CheckRedirect: r.checkRedirect}
	return r
}

// checkRedirect keeps the token from being sent to other hosts. It stops a HEAD request at the redirect to the CDN, because that response
// has the file's metadata.
func (r *remote) checkRedirect(req *http.Request, via []*http.Request) error {
	if len(via) >= 10 {
		return errors.New("too many redirects")
	}
	if req.Method == http.MethodHead && req.Response.Header.Get("X-Linked-Size") != "" {
		return http.ErrUseLastResponse
	}
	if req.URL.Scheme != r.endpoint.Scheme || req.URL.Host != r.endpoint.Host {
		req.Header.Del("Authorization")
	}
	return nil
}

// request asks for a file from an offset on, and returns a response whose status is below 400.
func (r *remote) request(ctx context.Context, method, revision, name string, offset int64) (*http.Response, error) {
	path := strings.ReplaceAll(url.PathEscape(name), "%2F", "/")
	address := strings.TrimRight(r.endpoint.String(), "/") + "/" + r.name + "/resolve/" + url.PathEscape(revision) + "/" + path
	req, err := http.NewRequestWithContext(ctx, method, address, nil)
	if err != nil {
		return nil, withoutURL(err)
	}
	req.Header.Set("User-Agent", "serry")
	req.Header.Set("Accept-Encoding", "identity") // no compression, so that sizes and ranges refer to the file itself
	if r.token != "" {
		req.Header.Set("Authorization", "Bearer "+r.token)
	}
	if offset > 0 {
		req.Header.Set("Range", fmt.Sprintf("bytes=%d-", offset))
	}
	resp, err := r.client.Do(req)
	if err != nil {
		return nil, fmt.Errorf("%w at %s (%v)", errUnreachable, r.endpoint.Host, cmp.Or(context.Cause(ctx), withoutURL(err)))
	}
	if resp.StatusCode < 400 {
		return resp, nil
	}
	resp.Body.Close()
	switch code := resp.StatusCode; {
	case code == http.StatusNotFound:
		return nil, fmt.Errorf("%s of revision %s was %w at %s", name, revision, errNotFound, r.endpoint.Host)
	case code == http.StatusUnauthorized || code == http.StatusForbidden: // also the hub's answer for an unknown model
		return nil, fmt.Errorf("%s refused access (HTTP %d); check the model's name, and if it is private or gated, set HF_TOKEN to a token that may read it", r.endpoint.Host, code)
	default:
		return nil, fmt.Errorf("%w at %s (HTTP %d for %s)", errUnreachable, r.endpoint.Host, code, name)
	}
}

// withoutURL drops the address from an error, because it may hold a password or a CDN's signature.
func withoutURL(err error) error {
	if e, ok := errors.AsType[*url.Error](err); ok {
		return e.Err
	}
	return err
}

func (r *remote) stat(ctx context.Context, revision, name string) (remoteFile, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, r.metadataTimeout, fmt.Errorf("no answer within %v", r.metadataTimeout))
	defer cancel()
	resp, err := r.request(ctx, http.MethodHead, revision, name, 0)
	if err != nil {
		return remoteFile{}, err
	}
	resp.Body.Close()
	// The hub's own headers take precedence over the standard ones, whichever response in the chain of redirects has them.
	header := func(keys ...string) string {
		for _, key := range keys {
			for hop := resp; hop != nil; hop = hop.Request.Response {
				if v := hop.Header.Get(key); v != "" {
					return v
				}
			}
		}
		return ""
	}
	f := remoteFile{name: name, commit: header("X-Repo-Commit"), etag: strings.Trim(strings.TrimPrefix(header("X-Linked-Etag", "Etag"), "W/"), `"`)}
	f.size, err = strconv.ParseInt(cmp.Or(header("X-Linked-Size"), resp.Header.Get("Content-Length")), 10, 64)
	if err != nil || f.size < 0 || !commitPattern.MatchString(f.commit) || !etagPattern.MatchString(f.etag) {
		return f, fmt.Errorf("%w at %s (its answer for %s has no valid commit, ETag or size)", errUnreachable, r.endpoint.Host, name)
	}
	return f, nil
}
