package proxy

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/proxy/discover"
)

// drain serves /instances/drain and /instances/resume. An operator may restart the instance right afterwards, so a request that seems to
// ask for moving the streams is refused if they would not be moved.
func (p *Proxy) drain(w http.ResponseWriter, r *http.Request) {
	r.Body = http.MaxBytesReader(w, r.Body, 4096)
	state, err := p.drainStateOf(r)
	if err != nil {
		p.writeFailure(w, r, fail(http.StatusBadRequest, "invalid_parameter", "%v", err))
		return
	}
	urls, err := p.instancesOf(r.Form["url"])
	if err != nil {
		p.writeFailure(w, r, fail(http.StatusNotFound, "unknown_instance", "the parameter url must be one of those in /instances: %v", err))
		return
	}
	for _, url := range urls {
		p.fleet.drain(url, state)
		p.cfg.Log.Info(either(state == serving, "instance takes requests again", "draining an instance"), "url", url, "move", state == moving)
	}
	writeJSON(w, p.fleet.status())
}

// drainStateOf parses the request's form, and returns the state that it asks for.
func (p *Proxy) drainStateOf(r *http.Request) (drainState, error) {
	text, resumes := r.FormValue("move"), strings.HasSuffix(r.URL.Path, "/resume")
	unparsed, _ := io.ReadAll(r.Body)
	misplaced := bytes.Contains(unparsed, []byte("move")) || strings.Contains(r.FormValue("url"), "?move")
	for name := range r.Form {
		switch letters := slices.Sorted(slices.Values([]byte(strings.ToLower(name)))); {
		case name == "url" || name == "move":
		case string(letters) == "emov" || strings.Contains(strings.ToLower(name), "mov"):
			misplaced = true
		default:
			p.cfg.Log.Warn("ignoring an unknown parameter; a drain takes url and move", "parameter", name)
		}
	}
	move, err := strconv.ParseBool(text)
	switch {
	case misplaced:
		return 0, errors.New("to move the streams, add &move=true to the query")
	case !r.Form.Has("move"):
		return either(resumes, serving, draining), nil
	case err != nil || resumes:
		return 0, errors.New("the parameter move must be true or false, and only a drain takes it")
	case move && p.cfg.Retries == 0:
		return 0, fmt.Errorf("no stream can move, because %s; drain without move", noRetries)
	}
	return either(move, moving, draining), nil
}

// instancesOf returns the given URLs in the fleet's canonical form. It fails unless the fleet has an engine at each of them.
func (p *Proxy) instancesOf(given []string) (urls []string, err error) {
	if len(given) == 0 {
		return nil, errors.New("it is missing")
	}
	known := p.fleet.status()
	for _, text := range given {
		source, err := discover.Parse(text, 0)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(known, func(s InstanceStatus) bool { return s.URL == source.String() }) {
			return nil, fmt.Errorf("no instance has %q", source)
		}
		urls = append(urls, source.String())
	}
	return urls, nil
}
