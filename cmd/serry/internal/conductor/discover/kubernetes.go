package discover

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/internal/knob"
)

// ServiceAccount is where Kubernetes mounts a pod's credentials.
const ServiceAccount = "/var/run/secrets/kubernetes.io/serviceaccount"

const maxPodList = 256 << 20

// Cluster lists the pods of one namespace. That is one GET, for which client-go would double the size of the program.
type Cluster struct {
	pods   string // the URL
	token  string // the file, which Kubernetes renews; empty for none
	client *http.Client
}

// NewCluster returns the API at a URL that needs no credentials, such as that of kubectl proxy. If api is empty, it returns the
// API of this pod's cluster, with the credentials in the folder account. The default namespace is the pod's.
func NewCluster(api, namespace, account string) (*Cluster, error) {
	transport := &http.Transport{}
	c := &Cluster{client: &http.Client{Transport: transport}}
	if api == "" {
		host, _ := knob.KubernetesHost.Get()
		port, _ := knob.KubernetesPort.Get()
		if host == "" {
			return nil, errors.New("this is not a Kubernetes pod: run kubectl proxy, and give its URL to --kube-api")
		}
		authority, err := os.ReadFile(filepath.Join(account, "ca.crt"))
		if err != nil {
			return nil, fmt.Errorf("the pod has no service account; set automountServiceAccountToken: %w", err)
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(authority)
		own, _ := os.ReadFile(filepath.Join(account, "namespace"))
		api, namespace = "https://"+net.JoinHostPort(host, port), cmp.Or(namespace, strings.TrimSpace(string(own)))
		c.token = filepath.Join(account, "token")
	} else if u, err := url.Parse(api); err != nil || u.Host == "" || u.User != nil || u.Scheme != "http" && u.Scheme != "https" {
		return nil, errors.New("--kube-api: want a URL without a password, such as http://127.0.0.1:8001")
	}
	c.pods = strings.TrimRight(api, "/") + "/api/v1/namespaces/" + url.PathEscape(cmp.Or(namespace, "default")) + "/pods"
	return c, nil
}

// Pods returns the source of the ready pods that match a label selector. Their containers' ports are found by name: http (or else
// the first), bootstrap, kv-events and kv-replay.
func (c *Cluster) Pods(selector string) Source { return &podSource{c, selector} }

type podSource struct {
	*Cluster
	selector string
}

func (s *podSource) String() string { return "pods with " + s.selector }

type condition struct{ Type, Status string }

type pod struct {
	Metadata struct{ DeletionTimestamp string }
	Spec     struct {
		Containers []struct {
			Ports []struct {
				Name          string
				ContainerPort int
			}
		}
	}
	Status struct {
		PodIP      string
		Conditions []condition
	}
}

func (s *podSource) Targets(ctx context.Context) ([]Target, error) {
	query := url.Values{"labelSelector": {s.selector}, "resourceVersion": {"0"}} // from the API server's cache
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.pods+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	if s.token != "" {
		token, err := os.ReadFile(s.token)
		if err != nil {
			return nil, err
		}
		request.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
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
	for i := range list.Items {
		if t, ok := list.Items[i].target(); ok {
			targets = append(targets, t)
		}
	}
	return targets, nil
}

func (p *pod) target() (Target, bool) {
	ports, first := map[string]int{}, 0
	for _, c := range p.Spec.Containers {
		for _, port := range c.Ports {
			ports[port.Name], first = port.ContainerPort, cmp.Or(first, port.ContainerPort)
		}
	}
	ip := p.Status.PodIP
	t := Target{URL: "http://" + net.JoinHostPort(ip, strconv.Itoa(cmp.Or(ports["http"], first, 8000))), Host: ip,
		Bootstrap: ports["bootstrap"], Events: ports["kv-events"], Replay: ports["kv-replay"]}
	return t, ip != "" && p.Metadata.DeletionTimestamp == "" && slices.Contains(p.Status.Conditions, condition{"Ready", "True"})
}
