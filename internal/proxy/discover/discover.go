// Package discover finds engines: at fixed URLs, behind a DNS name, in a file, or in the Kubernetes pods that have some labels.
package discover

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
)

// Target holds an engine's addresses. A port of 0 is unknown.
type Target struct {
	URL       string // without a final slash
	Host      string
	Bootstrap int
	Events    int // the port of the KV events of data-parallel rank 0
	Replay    int
	Group     string // equal for the ranks of one vLLM group, if the source tells groups apart
	Lockstep  string // equal for ranks that make each step together, as those of serry-vllm serve do
	Unready   bool   // its pod fails its readiness probe
}

// Source lists the engines that exist now.
type Source interface {
	Targets(ctx context.Context) ([]Target, error)
	String() string
}

// Targets makes a Target a Source of itself.
func (t Target) Targets(context.Context) ([]Target, error) { return []Target{t}, nil }

func (t Target) String() string { return t.URL }

// DNS is a Source with one engine at each address of a DNS name.
type DNS struct {
	Lookup   func(ctx context.Context, host string) ([]string, error)
	url      url.URL
	template Target
}

// Targets resolves the name. A name that does not exist yields no engines and no error, because that is how a headless Service without
// ready pods resolves.
func (d *DNS) Targets(ctx context.Context) ([]Target, error) {
	addresses, err := d.Lookup(ctx, d.template.Host)
	if missing, ok := errors.AsType[*net.DNSError](err); ok && missing.IsNotFound {
		return nil, nil
	}
	var targets []Target
	for _, address := range addresses {
		t, u := d.template, d.url
		u.Host = net.JoinHostPort(address, u.Port())
		t.URL, t.Host = u.String(), address
		targets = append(targets, t)
	}
	return targets, err
}

func (d *DNS) String() string { return "dns+" + d.template.URL }

// ParsePort parses a TCP port.
func ParsePort(text string) (int, error) {
	port, err := strconv.ParseUint(strings.TrimSpace(text), 10, 16)
	if err != nil || port == 0 {
		return 0, fmt.Errorf("%q is not a port from 1 to 65535", text)
	}
	return int(port), nil
}

// Parse parses [dns+]http[s]://host:port[/path][?events=PORT&replay=PORT&group=NAME&lockstep=NAME], or file:///path.
// bootstrap is the bootstrap port, or 0.
// Errors do not repeat the URL, which may have a password.
func Parse(text string, bootstrap int) (Source, error) {
	if strings.HasPrefix(strings.TrimSpace(text), "file:") {
		return parseFile(strings.TrimSpace(text), bootstrap)
	}
	text, dns := strings.CutPrefix(strings.TrimSpace(text), "dns+")
	if !strings.Contains(text, "://") {
		text = "http://" + text
	}
	u, err := url.Parse(text)
	switch {
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || u.Fragment != "":
		return nil, errors.New("want a URL such as http://10.0.0.1:8000 or dns+http://prefill:8000")
	case u.User != nil:
		return nil, errors.New("the URL must not have a user or a password; clients' keys are passed on")
	case u.Port() != "" || dns:
		if _, err := ParsePort(u.Port()); err != nil {
			return nil, err
		}
	}
	t := Target{Host: u.Hostname(), Bootstrap: bootstrap}
	options, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, errors.New("want options such as ?events=5557&replay=5558")
	}
	t.Group, t.Lockstep = strings.TrimSpace(options.Get("group")), strings.TrimSpace(options.Get("lockstep"))
	options.Del("group")
	options.Del("lockstep")
	for name := range options {
		port := map[string]*int{"events": &t.Events, "replay": &t.Replay}[name]
		if port == nil {
			return nil, fmt.Errorf("unknown option %q: want events, replay, group or lockstep", name)
		}
		if *port, err = ParsePort(options.Get(name)); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
	}
	if t.Replay != 0 && t.Events == 0 {
		return nil, errors.New("the option replay needs the option events")
	}
	// OpenAI clients' base URLs end in /v1, so people write it here too.
	base := url.URL{Scheme: u.Scheme, Host: u.Host, Path: strings.TrimSuffix(strings.TrimRight(u.Path, "/"), "/v1")}
	t.URL = base.String()
	if dns {
		return &DNS{Lookup: net.DefaultResolver.LookupHost, url: base, template: t}, nil
	}
	return t, nil
}
