package discover

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
)

// ServiceAccount is where Kubernetes mounts a pod's credentials.
const ServiceAccount = "/var/run/secrets/kubernetes.io/serviceaccount"

const maxPodList = 256 << 20

// Cluster lists the pods of one Kubernetes namespace. That takes a single GET request, so it does not use client-go, which would double the
// size of the program.
type Cluster struct {
	pods   string                // the URL of the list of pods
	token  *keyfile.File[string] // nil for none
	client *http.Client
}

// NewCluster returns a client for the Kubernetes API at the URL api, which must need no credentials, as with kubectl proxy. If api is
// empty, it uses the API of this pod's cluster, with the credentials in the folder account; namespace then defaults to the pod's.
func NewCluster(api, namespace, account string) (*Cluster, error) {
	transport := &http.Transport{}
	c := &Cluster{client: &http.Client{Transport: transport}}
	if api == "" {
		host, _ := knob.KubernetesHost.Get()
		port, _ := knob.KubernetesPort.Get()
		if host == "" {
			return nil, errors.New("this is not a Kubernetes pod: run kubectl proxy, and give its URL to --kube-api")
		}
		authority, err := keyfile.OpenTLS("", "", filepath.Join(account, "ca.crt"), nil)
		if err == nil {
			c.token, err = keyfile.Text(filepath.Join(account, "token"), nil, keyfile.Token)
		}
		if err != nil {
			return nil, fmt.Errorf("the pod has no service account; set automountServiceAccountToken: %w", err)
		}
		transport.DialTLSContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			return (&tls.Dialer{Config: authority.Client()}).DialContext(ctx, network, address)
		}
		own, _ := os.ReadFile(filepath.Join(account, "namespace"))
		api, namespace = "https://"+net.JoinHostPort(host, port), cmp.Or(namespace, strings.TrimSpace(string(own)))
	} else if u, err := url.Parse(api); err != nil || u.Host == "" || u.User != nil || u.Scheme != "http" && u.Scheme != "https" {
		return nil, errors.New("--kube-api: want a URL without a password, such as http://127.0.0.1:8001")
	}
	c.pods = strings.TrimRight(api, "/") + "/api/v1/namespaces/" + url.PathEscape(cmp.Or(namespace, "default")) + "/pods"
	return c, nil
}

// Pods returns a Source of the running pods that match a label selector. port is the name or number of the engine's API port, or empty to
// detect it. The other ports are found by their names: bootstrap, kv-events and kv-replay. If port is empty, a pod with ports named rank0,
// rank1 and so on has one engine at each of them, whose bootstrap port is bootstrap0, bootstrap1 and so on, if that exists.
func (c *Cluster) Pods(selector, port string) Source { return &podSource{c, selector, port} }

// podSource is the Source that Cluster.Pods returns.
type podSource struct {
	*Cluster
	selector, port string
}

func (s *podSource) String() string { return "pods with " + s.selector }

// condition is an entry of a pod's status.conditions.
type condition struct{ Type, Status string }

// pod holds the fields of a Kubernetes Pod that discovery reads.
type pod struct {
	Metadata struct {
		Name, DeletionTimestamp string
		Labels                  map[string]string
	}
	Spec struct {
		Containers []struct {
			Ports []struct {
				Name          string
				ContainerPort int
			}
		}
	}
	Status struct {
		PodIP      string
		Phase      string
		Conditions []condition
	}
}

func (s *podSource) Targets(ctx context.Context) ([]Target, error) {
	query := url.Values{"labelSelector": {s.selector}, "resourceVersion": {"0"}} // version 0 lets the API server answer from its cache
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.pods+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	if s.token != nil {
		s.token.Reload()
		request.Header.Set("Authorization", "Bearer "+s.token.Get())
	}
	response, err := s.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var list struct {
		Kind, Message string
		Items         []pod
	}
	err = json.NewDecoder(io.LimitReader(response.Body, maxPodList)).Decode(&list)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("the Kubernetes API answers %s: %s", response.Status, list.Message)
	}
	if err != nil || list.Kind != "PodList" {
		return nil, fmt.Errorf("%s did not return a list of pods", s.pods)
	}
	var targets []Target
	var lacking string // a pod without the port that the user has named
	for i := range list.Items {
		p := &list.Items[i]
		if !p.running() {
			continue
		}
		if ranks := p.rankPorts(); s.port == "" && len(ranks) > 1 {
			for rank, port := range ranks {
				// Readiness is ignored here, because it reflects only one rank, and the others may work without that rank.
				t := p.target(port)
				t.Bootstrap = cmp.Or(p.port("bootstrap"+strconv.Itoa(rank)), t.Bootstrap)
				targets = append(targets, t)
			}
		} else if port := p.apiPort(s.port); port != 0 {
			t := p.target(port)
			t.Unready = !p.ready()
			targets = append(targets, t)
		} else {
			lacking = p.Metadata.Name
		}
	}
	if len(targets) == 0 && lacking != "" {
		return nil, fmt.Errorf("pod %s has no port named %q; correct --selector-port", lacking, s.port)
	}
	return targets, nil
}

// groupLabel has the same value on the pods of one replica of a LeaderWorkerSet.
const groupLabel = "leaderworkerset.sigs.k8s.io/group-key"

func (p *pod) target(port int) Target {
	ip := p.Status.PodIP
	return Target{URL: "http://" + net.JoinHostPort(ip, strconv.Itoa(port)), Host: ip, Group: p.Metadata.Labels[groupLabel],
		Bootstrap: p.port("bootstrap"), Events: p.port("kv-events"), Replay: p.port("kv-replay")}
}

// rankPorts returns the ports rank0, rank1 and so on, up to the first that is missing.
func (p *pod) rankPorts() (ports []int) {
	for {
		port := p.port("rank" + strconv.Itoa(len(ports)))
		if port == 0 {
			return ports
		}
		ports = append(ports, port)
	}
}

func (p *pod) running() bool {
	return p.Status.PodIP != "" && p.Metadata.DeletionTimestamp == "" && (p.Status.Phase == "Running" || p.ready())
}

func (p *pod) ready() bool {
	return slices.Contains(p.Status.Conditions, condition{"Ready", "True"})
}

// firstPort returns the first port whose name matches, or 0.
func (p *pod) firstPort(matches func(name string) bool) int {
	for _, c := range p.Spec.Containers {
		for _, port := range c.Ports {
			if matches(port.Name) {
				return port.ContainerPort
			}
		}
	}
	return 0
}

func (p *pod) port(name string) int { return p.firstPort(func(n string) bool { return n == name }) }

var (
	// neverAPI matches the ports of service meshes, and the engine's ports for other protocols.
	neverAPI = regexp.MustCompile(`envoy|istio|linkerd|mesh|bootstrap|^kv-|zmq|nixl|grpc`)
	// rarelyAPI matches ports that are taken for the API only as a last resort. They can be the API, because an engine serves its metrics
	// on its API port.
	rarelyAPI = regexp.MustCompile(`metric|prom|admin|health|status|debug`)
)

// apiPort returns the port of the engine's API, or 0 if the pod has no port with the given name.
func (p *pod) apiPort(given string) int {
	if number, err := strconv.ParseUint(given, 10, 16); err == nil {
		return int(number)
	}
	if given != "" {
		return p.port(given)
	}
	return cmp.Or(p.port("http"),
		p.firstPort(func(name string) bool { return !neverAPI.MatchString(name) && !rarelyAPI.MatchString(name) }),
		p.firstPort(func(name string) bool { return !neverAPI.MatchString(name) }), 8000)
}
