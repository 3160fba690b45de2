package proxy

import (
	_ "embed"
	"errors"
	"path"
	"slices"
	"strings"
)

// Route is a path that the proxy passes through. If it ends with "/*", it stands for its parent and all paths below that.
type Route string

// ParseRoute reads a route as an operator has typed it.
func ParseRoute(text string) (Route, error) {
	text = strings.TrimSpace(text)
	name := "/" + strings.TrimPrefix(text, "/")
	fixed := strings.TrimSuffix(name, "/*")
	switch {
	case strings.ContainsAny(fixed, "*{}") || strings.Contains(fixed, "/:"):
		return "", errors.New("the only pattern is a final /*, as in /v1/files/*")
	case text == "" || strings.ContainsAny(fixed, "?#\"' \t") || !isClean(name):
		return "", errors.New("want a path without a method, a host, a query or quotes, such as /v1/images/generations")
	}
	if name != "/" {
		name = strings.TrimSuffix(name, "/")
	}
	return Route(name), nil
}

func (r Route) matches(name string) bool {
	parent, below := strings.CutSuffix(string(r), "/*")
	return name == parent || below && strings.HasPrefix(name, parent+"/")
}

// OpensAdministration reports whether a pattern covers administrative routes, perhaps by mistake.
func (r Route) OpensAdministration() bool {
	examples := []string{"/v1/load_lora_adapter", "/inference/v1/abort_requests"}
	return strings.HasSuffix(string(r), "*") && slices.ContainsFunc(examples, r.matches)
}

// isClean reports whether a path has no segment that a server on the way might resolve to another route.
func isClean(name string) bool {
	clean := path.Clean(name)
	hasFinalSlash := name == clean+"/" && clean != "/"
	return (name == clean || hasFinalSlash) && !strings.ContainsAny(name, `\;`)
}

//go:embed clientroutes.txt
var clientRoutesText string

var clientRoutes = func() (routes []Route) {
	for line := range strings.Lines(clientRoutesText) {
		if strings.HasPrefix(line, "/") {
			routes = append(routes, Route(strings.TrimSpace(line)))
		}
	}
	return routes
}()

// guardedPrefixes begin the paths that vLLM's API key guards. SGLang's guards all of the clients' routes.
var guardedPrefixes = []string{"/v1/", "/v2/", "/cohere/", "/inference/"}

// routeKind says on which conditions a route passes through.
type routeKind uint8

const (
	closedRoute    routeKind = iota
	unguardedRoute           // the engine may serve it without a key, although its other routes need one
	openRoute
	namedRoute // the operator has opened it, so it may also take other bodies, and websockets
)

// classifyRoute takes a request's decoded path.
func classifyRoute(name string, named []Route) routeKind {
	matches := func(r Route) bool { return r.matches(name) }
	switch {
	case !isClean(name):
		return closedRoute
	case slices.ContainsFunc(named, matches):
		return namedRoute
	case !slices.ContainsFunc(clientRoutes, matches):
		return closedRoute
	case slices.ContainsFunc(guardedPrefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) }):
		return openRoute
	}
	return unguardedRoute
}
