package main

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/proxy"
)

const proxyHelp = `Serve the APIs of vLLM or SGLang in front of several instances, until Ctrl-C or SIGTERM (exit code 0): completions,
chats, responses, messages, embeddings, /tokenize and /generate. Each request goes to the instances that list its model: to the
prefill instance that is predicted to finish it soonest, given its queue and its cached prefixes, and to the decode
instance with the shortest predicted time between tokens. With --ttft or --tbt, a request that would miss the objective gets
status 429. A request whose instance fails before the first byte is tried elsewhere. If an instance or decoder fails within a
stream, another one continues it: most streams if they have the package serry-streams or a full plugin, and otherwise vLLM's
plain text. Requests wait while vLLM's own fault tolerance pauses a group, and --recover-vllm ends that pause.
The engines' other routes for clients, such as reranking and audio, pass through. Administrative routes stay closed.

An instance is http://HOST:PORT, dns+http://NAME:PORT for every address of a name, or file:///PATH for the URLs that a
file lists. Add ?events=PORT&replay=PORT if it publishes KV events, and the same ?group=NAME to the ranks of
a group that fail together. Ranks with the same ?lockstep=NAME get equally many requests. Selectors find
instances among Kubernetes pods.

With --router, your router or load balancer goes on choosing the engines, and the proxy only continues their streams.
serry status URL shows whether streams are protected, and serry drill URL proves it.

GET /instances shows the instances, POST /instances/drain?url=URL drains one (with &move=true its streams move at once), and
GET /decisions/ID explains the routing of a request by its X-Request-Id. Unless the proxy listens on loopback, these need
the token in SERRY_ADMIN_TOKEN.

With --api-key-file the proxy checks clients' keys, and sends the instances its own. Otherwise it passes a client's key
on, and uses that of --engine-key-file only for its own calls.
Keys and certificates are read again when their files change.
Spans are exported with OpenTelemetry if OTEL_EXPORTER_OTLP_ENDPOINT is set.`

// errorTime is how long a stopping proxy waits for its clients to take their errors.
const errorTime = 2 * time.Second

func proxyCommand() *cobra.Command {
	o := proxyFlags{cfg: proxy.Defaults()}
	cmd := &cobra.Command{
		Use:   "proxy (--prefill URL [BOOTSTRAP_PORT] --decode URL | --instance URL | --router URL)",
		Short: "Route requests to vLLM or SGLang, and continue the streams of instances that die",
		Long:  proxyHelp,
		Example: `  serry proxy --prefill http://p1:8010 8998 --prefill http://p2:8010 8998 --decode http://d1:8020
  serry proxy --protocol sglang --prefill dns+http://prefill:30000 --decode dns+http://decode:30000 --ttft 30s --tbt 100ms
  serry proxy --instance 'http://a:8000?events=5557' --instance 'http://b:8000?events=5557' --tokenizer ./model
  serry proxy --router http://smg:30000`,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.cfg.Log = slog.New(slog.NewTextHandler(cmd.ErrOrStderr(), nil))
			if o.json {
				o.cfg.Log = slog.New(slog.NewJSONHandler(cmd.ErrOrStderr(), nil))
			}
			if !cmd.Flags().Changed("grace") {
				o.grace = o.cfg.Timeout
			}
			if err := o.resolve(args); err != nil {
				return &exitCode{exitUsage, err}
			}
			return runProxy(cmd, &o)
		},
	}
	o.add(cmd.Flags())
	groupFlags(cmd,
		flagGroup{"Instances", "instance prefill decode router protocol instance-selector prefill-selector decode-selector namespace selector-port kube-api"},
		flagGroup{"Address and security", "host port tls-cert tls-key api-key-file engine-key-file private-engine-key pass-route"},
		flagGroup{"Failures", "recover-vllm recovery-timeout move-unlisted retries stall-timeout max-crashes health-interval health-timeout grace " +
			"continue-on-any-weights inner"},
		flagGroup{"Routing", "policy ttft tbt reject tokenizer cache-tokens store-tokens store-events replication-budget max-model-error"},
		flagGroup{"Limits", "timeout client-timeout max-body max-buffered max-requests"})
	return cmd
}

func runProxy(cmd *cobra.Command, o *proxyFlags) error {
	s := catchForServer()
	defer s.release()
	l, err := listenFlag("--host and --port", net.JoinHostPort(strings.Trim(o.host, "[]"), strconv.Itoa(o.port)))
	if err != nil {
		return err
	}
	defer l.Close()
	cfg := o.cfg
	if cfg.AdminToken, err = knob.AdminToken.Get(); err != nil {
		return err
	}
	if cfg.APIKey, err = knob.OpenAIKey.Get(); err != nil {
		return err
	}
	cfg.AdminToken, cfg.APIKey = strings.TrimSpace(cfg.AdminToken), strings.TrimSpace(cfg.APIKey)
	cfg.AdminOpen = l.Addr().(*net.TCPAddr).IP.IsLoopback()
	url := httpURL(l, "")
	if cfg.Certificate != nil {
		url = "https" + strings.TrimPrefix(url, "http")
	}
	if o.json {
		url = fmt.Sprintf("{\"url\": %q}", url)
	}
	tracer, stopTracing, err := startTracing(cfg.Log)
	if err != nil {
		return &exitCode{exitUsage, err}
	}
	defer stopTracing()
	cfg.Tracer = tracer
	fmt.Fprintln(cmd.OutOrStdout(), url)
	if cfg.LendsKey() {
		cfg.Log.Warn("clients without a key get in with the instances' key (OPENAI_API_KEY or --engine-key-file); " +
			"remove --private-engine-key=false, or check clients with --api-key-file")
	}
	if cfg.ClientKeys != nil && cfg.AdminOpen && cfg.AdminToken == "" {
		cfg.Log.Warn("the admin routes need no key: any program on this host can drain instances, as can the clients of a reverse proxy " +
			"that adds none of the headers Forwarded, X-Forwarded-For and Via; set SERRY_ADMIN_TOKEN")
	}
	if cfg.Retries == 0 && (cfg.MoveUnlisted || cfg.AnyWeights) {
		cfg.Log.Warn("--move-unlisted and --continue-on-any-weights have no effect, because no stream is continued with --retries 0")
	}
	if len(o.ignored) > 0 {
		cfg.Log.Warn("flags have no effect, because the router chooses the engines", "flags", strings.Join(o.ignored, " "))
	}
	// Allocate a heap ballast, whose pages are never touched. With a small heap the collector would run every few hundred requests, and
	// delay all streams.
	defer runtime.KeepAlive(make([]byte, 64<<20))
	p := proxy.New(cfg)
	defer p.Close()
	for _, route := range cfg.PassRoutes {
		if p.Serves(string(route)) {
			cfg.Log.Warn("--pass-route has no effect on a path that the proxy serves itself", "path", route)
		} else if route.OpensAdministration() {
			cfg.Log.Warn("--pass-route also opens administrative routes, such as those that load adapters or abort requests", "path", route)
		}
	}
	server, failed := p.Server(), make(chan error, 1)
	defer server.Close()
	go func() {
		if cfg.Certificate != nil {
			failed <- server.ServeTLS(l, "", "")
		} else {
			failed <- server.Serve(l)
		}
	}()
	select {
	case err := <-failed:
		return err
	case <-s.ctx.Done():
	}
	ctx, cancel := context.WithTimeout(context.Background(), o.grace)
	defer cancel()
	go func() {
		select {
		case <-s.again:
			cancel()
		case <-ctx.Done():
		}
	}()
	cfg.Log.Info("finishing the requests in flight; a second signal stops at once", "grace", o.grace.Round(time.Millisecond).String())
	if server.Shutdown(ctx) != nil || p.Wait(ctx) != nil {
		cfg.Log.Warn("ending the unfinished requests with an error")
		p.Interrupt()
		last, stop := context.WithTimeout(context.Background(), errorTime)
		defer stop()
		_ = server.Shutdown(last)
	}
	return nil
}
