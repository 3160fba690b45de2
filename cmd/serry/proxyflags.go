package main

import (
	"errors"
	"fmt"
	"math"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/proxy"
	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// choiceValue is a flag with a fixed set of values.
type choiceValue[T ~string] struct {
	value *T
	all   []T
}

func (v choiceValue[T]) String() string { return string(*v.value) }
func (v choiceValue[T]) Type() string   { return "name" }

func (v choiceValue[T]) Set(text string) (err error) {
	*v.value, err = policy.Parse(text, v.all)
	return err
}

// secondsValue is a flag for a duration that is kept in seconds.
type secondsValue struct{ seconds *float64 }

func (v secondsValue) Type() string { return "duration" }

func (v secondsValue) String() string {
	if *v.seconds == 0 {
		return "0"
	}
	return time.Duration(*v.seconds * float64(time.Second)).String()
}

func (v secondsValue) Set(text string) error {
	d, err := knob.ParseDuration(text)
	// Require a unit: users tend to give TBT in milliseconds, and TTFT in seconds or milliseconds.
	_, notNumber := strconv.ParseFloat(strings.TrimSpace(text), 64)
	if err != nil || d < 0 || d > 0 && notNumber == nil {
		return errors.New("want a duration with its unit, such as 30s or 100ms")
	}
	*v.seconds = d.Seconds()
	return nil
}

// tokensValue is a flag for a number of tokens.
type tokensValue struct{ n *int }

func (v tokensValue) String() string { return strconv.Itoa(*v.n) }
func (v tokensValue) Type() string   { return "tokens" }

func (v tokensValue) Set(text string) error {
	text = strings.NewReplacer(",", "", "_", "", " ", "", "k", "e3", "m", "e6", "g", "e9").Replace(strings.ToLower(text))
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || !(0 <= n && n <= 1e10) {
		return errors.New("want a number of tokens up to 10G, such as 500000, 500k or 3M")
	}
	*v.n = int(math.Round(n))
	return nil
}

// routesValue is a flag for a list of routes.
type routesValue struct{ routes *[]proxy.Route }

func (v routesValue) String() string { return "" }
func (v routesValue) Type() string   { return "path" }

func (v routesValue) Set(text string) error {
	for one := range strings.SplitSeq(text, ",") {
		route, err := proxy.ParseRoute(one)
		if err != nil {
			return err
		}
		*v.routes = append(*v.routes, route)
	}
	return nil
}

// givenInstance is one use of --prefill, --decode or --instance.
type givenInstance struct {
	flag, url string
	role      policy.Role
	arguments int // the number of positional arguments before it
}

// instancesValue is the flag value of --prefill, --decode and --instance. It records the flag's place among the positional arguments,
// because a bootstrap port may follow --prefill.
type instancesValue struct {
	givenInstance
	flags *pflag.FlagSet
	all   *[]givenInstance
}

func (v instancesValue) String() string { return "" }
func (v instancesValue) Type() string   { return "URL" }

func (v instancesValue) Set(text string) error {
	v.url, v.arguments = text, v.flags.NArg()
	*v.all = append(*v.all, v.givenInstance)
	return nil
}

// proxyFlags is the command line of serry proxy.
type proxyFlags struct {
	cfg                   proxy.Config
	flags                 *pflag.FlagSet
	host                  string
	port                  int
	instances             []givenInstance
	selectors             [3]string
	selectorPort          string
	kubeAPI, namespace    string
	tokenizer             string
	tlsCert, tlsKey       string
	clientKeys, engineKey string
	budget                int
	ignored               []string // the flags that --router has overridden
	grace                 time.Duration
	json                  bool
}

var proxyRoles = [3]struct {
	flag, about string
	role        policy.Role
}{
	{"prefill", "a prefill instance, optionally followed by its bootstrap port (default and none: 8998)", policy.Prefill},
	{"decode", "a decode instance", policy.Decode},
	{"instance", "a plain instance, which does both phases", policy.Plain},
}

func (o *proxyFlags) add(f *pflag.FlagSet) {
	c := &o.cfg
	o.flags, f.SortFlags = f, false
	f.StringVar(&o.host, "host", "127.0.0.1", "address to listen on; 0.0.0.0 for all")
	f.IntVar(&o.port, "port", 8000, "port to listen on; 0 for a free port")
	f.StringVar(&o.tlsCert, "tls-cert", "", "serve HTTPS with the certificate chain in this PEM `file`")
	f.StringVar(&o.tlsKey, "tls-key", "", "PEM `file` with the certificate's private key")
	f.StringVar(&o.clientKeys, "api-key-file", "", "`file` of accepted client API keys, one per line")
	f.StringVar(&o.engineKey, "engine-key-file", "", "`file` with the instances' API key, or several while it changes (default: OPENAI_API_KEY)")
	f.BoolVar(&c.PrivateKey, "private-engine-key", true,
		"use that key only for the proxy's own calls and for clients of --api-key-file; with false, clients without a key get in with it")
	f.Var(routesValue{&c.PassRoutes}, "pass-route", "also pass this `path` to the instances, and with a final /* all below it; may be repeated")
	for _, r := range proxyRoles {
		f.Var(instancesValue{givenInstance{flag: r.flag, role: r.role}, f, &o.instances}, r.flag, r.about+"; may be repeated")
	}
	f.Var(instancesValue{givenInstance{flag: "router", role: policy.Plain}, f, &o.instances}, "router",
		"a router that chooses the engines itself, such as SMG or nginx; may be repeated for its replicas")
	for i, r := range proxyRoles {
		f.StringVar(&o.selectors[i], r.flag+"-selector", "", "`labels` of the pods that are "+string(r.role)+" instances")
	}
	f.StringVar(&o.namespace, "namespace", "", "namespace of those pods (default: that of this pod)")
	f.StringVar(&o.selectorPort, "selector-port", "", "name or number of the pods' API `port` (default: http, or the first that is not a sidecar's)")
	f.StringVar(&o.kubeAPI, "kube-api", "", "`URL` of kubectl proxy, for selectors outside a cluster")
	f.Var(choiceValue[proxy.Protocol]{&c.Protocol, proxy.Protocols}, "protocol", "mooncake or nixl for vLLM's connectors, or sglang")
	f.Var(choiceValue[policy.Routing]{&c.Policy.Routing, policy.Routings}, "policy", "conductor, paper, local, least-load, round-robin or random")
	f.Var(secondsValue{&c.Policy.TTFT}, "ttft", "objective for the time to the first token (default: none)")
	f.Var(secondsValue{&c.Policy.TBT}, "tbt", "objective for the time between tokens (default: none)")
	f.Var(choiceValue[policy.Rejection]{&c.Policy.Rejection, policy.Rejections}, "reject", rejectUsage)
	f.Float64Var(&c.Policy.MaxError, "max-model-error", c.Policy.MaxError, "error of the cost models, from 0 to 1, above which requests go by least load")
	f.StringVar(&o.tokenizer, "tokenizer", "auto", "the model's folder; engine for its /tokenize; text for none; auto is engine with KV events, else text")
	f.Var(tokensValue{&c.Policy.CacheTokens}, "cache-tokens", "size of the prefix cache of an instance that publishes no events")
	f.Var(tokensValue{&c.Policy.StoreTokens}, "store-tokens", "size of the KV store that the instances share; turns on fetching and replication")
	f.StringSliceVar(&c.StoreEvents, "store-events", nil, "`host:port` of that store's KV events, once for each master; also turns on fetching")
	o.budget = int(c.Policy.Budget)
	f.Var(tokensValue{&o.budget}, "replication-budget", budgetUsage)
	f.IntVar(&c.Retries, "retries", c.Retries, "further attempts after errors on instances that stay healthy; with 0, no request is repeated or continued")
	f.BoolVar(&c.MoveUnlisted, "move-unlisted", false, "move the streams of an instance at once when it is no longer listed, as when its pod is deleted")
	f.BoolVar(&c.AnyWeights, "continue-on-any-weights", false, "let an instance with other weights of the same architecture continue a stream, for reinforcement learning")
	f.BoolVar(&c.Recover, "recover-vllm", false, "send retry or scale_down to a group that vLLM's --enable-fault-tolerance has paused")
	f.DurationVar(&c.RecoveryTimeout, "recovery-timeout", c.RecoveryTimeout, "vLLM's engine_recovery_timeout_sec; --recover-vllm removes a silent rank after three quarters of it")
	f.BoolVar(&c.Inner, "inner", false, "this is an instance of another serry proxy, which may then continue all streams; let no other client reach it")
	f.IntVar(&c.MaxCrashes, "max-crashes", c.MaxCrashes, "instances in a row that may die or hang while they have a request before it ends with an error; 0 for no limit")
	f.DurationVar(&c.Timeout, "timeout", c.Timeout, "limit for a whole request")
	f.DurationVar(&c.StallTimeout, "stall-timeout", c.StallTimeout, "limit for an engine without steps, a wait for KV blocks, and the wait for an instance; a queue does not count if the engine shows progress")
	f.DurationVar(&c.ClientTimeout, "client-timeout", c.ClientTimeout, "limit for a client to send its request, or to accept a part of the answer")
	f.DurationVar(&c.ProbeInterval, "health-interval", c.ProbeInterval, "time between health checks")
	f.DurationVar(&c.ProbeTimeout, "health-timeout", c.ProbeTimeout, "limit for the answer to a health check; a stream that is silent for three times as long may have lost its host")
	f.DurationVar(&o.grace, "grace", 0, "time for requests to finish after a signal (default: that of --timeout)")
	f.Var(sizeValue{&c.MaxBody}, "max-body", "limit for a request, an answer that is not streamed, or one event")
	f.Var(sizeValue{&c.MaxBuffered}, "max-buffered", "limit for all of those together; the records of streams may take half as much again")
	f.Int64Var(&c.MaxRequests, "max-requests", c.MaxRequests, "limit for the requests in flight")
	f.StringVar(&c.MetricsFile, "metrics-file", "", "`file` in Prometheus' text format that is added to /metrics")
	f.BoolVar(&o.json, "json", false, "print the URL and the log as JSON")
}

const (
	rejectUsage = "when the decoders' load is checked: predictive, early or late; or never reject"
	budgetUsage = "tokens per second of fetches that the policy conductor may plan"
)

// resolve checks the flags and completes the configuration.
func (o *proxyFlags) resolve(args []string) error {
	c := &o.cfg
	switch {
	case o.port < 0 || o.port > 65535:
		return fmt.Errorf("--port %d: want 0 to 65535", o.port)
	case strings.Count(o.host, ":") == 1 || strings.Contains(o.host, "]:"):
		return fmt.Errorf("--host %s: want only the address; the port goes in --port", o.host)
	case c.Retries < 0 || c.Retries > 10:
		return fmt.Errorf("--retries %d: want 0 to 10", c.Retries)
	case c.MaxCrashes < 0:
		return fmt.Errorf("--max-crashes %d: want 1 or more, or 0 for no limit", c.MaxCrashes)
	case min(c.Timeout, c.StallTimeout, c.ClientTimeout) <= 0 || o.grace < 0:
		return errors.New("--timeout, --stall-timeout and --client-timeout must be positive, and --grace must not be negative")
	case c.RecoveryTimeout < 4*time.Second:
		return fmt.Errorf("--recovery-timeout %v: want at least 4s", c.RecoveryTimeout)
	case c.RecoveryTimeout != proxy.Defaults().RecoveryTimeout && !c.Recover:
		return errors.New("--recovery-timeout needs --recover-vllm")
	case c.ProbeInterval < 10*time.Millisecond || c.ProbeInterval > time.Hour:
		return fmt.Errorf("--health-interval %v: want 10ms to 1h", c.ProbeInterval)
	case c.ProbeTimeout <= 0:
		return fmt.Errorf("--health-timeout %v: want more than 0", c.ProbeTimeout)
	case c.MaxBody < 1024 || c.MaxBody > c.MaxBuffered/2:
		return errors.New("--max-body must be from 1KiB to half of --max-buffered")
	case c.MaxRequests < 1 || c.MaxRequests > 1<<20:
		return fmt.Errorf("--max-requests %d: want 1 to %d", c.MaxRequests, 1<<20)
	case !(0 <= c.Policy.MaxError && c.Policy.MaxError <= 1):
		return fmt.Errorf("--max-model-error %g: want 0 to 1", c.Policy.MaxError)
	}
	if _, err := proxy.ReadMetrics(c.MetricsFile); c.MetricsFile != "" && err != nil {
		return fmt.Errorf("--metrics-file: %w", err)
	}
	for i, address := range c.StoreEvents {
		host, port, ok := splitEndpoint(address)
		if !ok || net.ParseIP(host).IsUnspecified() || strings.Trim(port, "0") == "" {
			return fmt.Errorf("--store-events %q: want the master's host and the port of its --kv-events, such as 10.0.0.1:5557", address)
		}
		c.StoreEvents[i] = net.JoinHostPort(host, port)
	}
	c.Policy.Fetch, c.Policy.Budget = c.Policy.StoreTokens > 0 || len(c.StoreEvents) > 0, float64(o.budget)
	if err := o.resolveRouter(); err != nil {
		return err
	}
	if err := errors.Join(o.resolveURLs(args), o.resolveSelectors()); err != nil {
		return err
	}
	has := func(role policy.Role) bool {
		return slices.ContainsFunc(c.Sources, func(s proxy.Source) bool { return s.Role == role })
	}
	if has(policy.Prefill) != has(policy.Decode) || has(policy.Prefill) == has(policy.Plain) {
		return errors.New("give both --prefill and --decode instances, or only plain ones with --instance, or a --router")
	}
	if err := o.resolveSecrets(); err != nil {
		return err
	}
	return o.resolveTokenizer()
}

// resolveRouter turns off all that needs to know the engines, if there is a router.
func (o *proxyFlags) resolveRouter() error {
	c, defaults := &o.cfg, proxy.Defaults()
	c.Router = o.flags.Changed("router")
	if !c.Router {
		return nil
	}
	if o.selectors != [3]string{} || slices.ContainsFunc(o.instances, func(i givenInstance) bool { return i.flag != "router" }) {
		return errors.New("--router chooses the engines itself: leave out --instance, --prefill, --decode and the selectors")
	}
	const unused = "protocol policy ttft tbt reject max-model-error tokenizer cache-tokens store-tokens store-events " +
		"replication-budget recover-vllm recovery-timeout"
	for name := range strings.FieldsSeq(unused) {
		if o.flags.Changed(name) {
			o.ignored = append(o.ignored, "--"+name)
		}
	}
	c.Protocol, c.Policy, c.StoreEvents, c.Recover = defaults.Protocol, defaults.Policy, nil, false
	c.Policy.Routing, o.tokenizer = policy.RoundRobin, string(proxy.Text)
	return nil
}

func (o *proxyFlags) resolveSecrets() (err error) {
	if (o.tlsCert == "") != (o.tlsKey == "") {
		return errors.New("give both --tls-cert and --tls-key")
	}
	if o.tlsCert != "" {
		if o.cfg.Certificate, err = keyfile.OpenTLS(o.tlsCert, o.tlsKey, "", o.cfg.Log); err != nil {
			return fmt.Errorf("--tls-cert and --tls-key: %w", err)
		}
	}
	if o.cfg.ClientKeys, err = o.keyFile("api-key-file", o.clientKeys); err != nil {
		return err
	}
	o.cfg.EngineKey, err = o.keyFile("engine-key-file", o.engineKey)
	return err
}

// keyFile reads the key file that a flag names, or returns nil if the flag was not given. An empty path, as from an unset shell variable,
// is an error, because it must not turn authentication off.
func (o *proxyFlags) keyFile(flag, path string) (*keyfile.File[keyfile.Keys], error) {
	if !o.flags.Changed(flag) {
		return nil, nil
	}
	if _, err := os.Stat(path); errors.Is(err, os.ErrNotExist) { // do not print the path: the user may have passed the key itself
		return nil, fmt.Errorf("--%s: there is no such file; give the path of a file that has the key", flag)
	}
	keys, err := keyfile.APIKeys(path, o.cfg.Log)
	if err != nil {
		return nil, fmt.Errorf("--%s: %w", flag, err)
	}
	return keys, nil
}

func (o *proxyFlags) resolveURLs(args []string) error {
	used := 0
	for i, in := range o.instances {
		end, port := len(args), 0
		if i+1 < len(o.instances) {
			end = o.instances[i+1].arguments
		}
		if in.role == policy.Prefill && in.arguments == used && used < end {
			var err error
			port, err = discover.ParsePort(args[used])
			if err != nil && !strings.EqualFold(args[used], "none") {
				return fmt.Errorf("the bootstrap port after --prefill: %w", err)
			}
			used++
		}
		if strings.Contains(in.url, ",") {
			return fmt.Errorf("--%s takes one URL: repeat the flag for each instance", in.flag)
		}
		source, err := discover.Parse(in.url, port)
		if err != nil {
			return fmt.Errorf("--%s: %w", in.flag, err)
		}
		o.cfg.Sources = append(o.cfg.Sources, proxy.Source{Role: in.role, Source: source})
	}
	if used < len(args) {
		return fmt.Errorf("unexpected argument %q: repeat --prefill or --decode for each instance, and likewise --instance, --router or --pass-route", args[used])
	}
	return nil
}

func (o *proxyFlags) resolveSelectors() error {
	if o.selectors == [3]string{} {
		return nil
	}
	cluster, err := discover.NewCluster(o.kubeAPI, o.namespace, discover.ServiceAccount)
	if err != nil {
		return err
	}
	for i, selector := range o.selectors {
		if selector != "" {
			o.cfg.Sources = append(o.cfg.Sources, proxy.Source{Role: proxyRoles[i].role, Source: cluster.Pods(selector, o.selectorPort)})
		}
	}
	return nil
}

func (o *proxyFlags) resolveTokenizer() (err error) {
	if mode, err := policy.Parse(o.tokenizer, []proxy.Tokenize{proxy.Auto, proxy.Engine, proxy.Text}); err == nil {
		o.cfg.Tokenize = mode
		return nil
	}
	if info, err := os.Stat(o.tokenizer); err != nil || !info.IsDir() {
		return fmt.Errorf("--tokenizer %q: want a folder with tokenizer.json, or auto, engine or text", o.tokenizer)
	}
	if o.cfg.Tokenizer, err = tokenizer.Load(o.tokenizer); err != nil {
		return fmt.Errorf("--tokenizer: %w\n--tokenizer engine works with any model", err)
	}
	return nil
}
