package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/go-logr/logr/funcr"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"golang.org/x/time/rate"

	"github.com/serry-project/serry/internal/base/knob"
)

// startTracing returns a tracer that exports with OTLP, or nil if OpenTelemetry's variables do not ask for one. The library reads
// the other variables itself. stop exports the remaining spans.
func startTracing(log *slog.Logger) (tracer trace.Tracer, stop func(), err error) {
	value := func(k interface{ Get() (string, error) }) string {
		text, _ := k.Get()
		return strings.ToLower(strings.TrimSpace(text))
	}
	name, endpoint := value(knob.OTelExporter), cmp.Or(value(knob.OTelTracesEndpoint), value(knob.OTelEndpoint))
	switch {
	case value(knob.OTelDisabled) == "true" || name == "none" || name == "" && endpoint == "":
		return nil, func() {}, nil
	case name != "" && name != "otlp":
		return nil, nil, fmt.Errorf("OTEL_TRACES_EXPORTER is %q: want otlp or none", name)
	case endpoint != "" && !strings.HasPrefix(endpoint, "http://") && !strings.HasPrefix(endpoint, "https://"):
		return nil, nil, errors.New("the OTLP endpoint must begin with http:// or https://, as in OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:4318")
	}

	// The library's log would quote a malformed OTEL_EXPORTER_OTLP_HEADERS, which holds secrets.
	withoutValues := funcr.Options{RenderArgsHook: func([]any) []any { return nil }}
	otel.SetLogger(funcr.New(func(_, text string) { log.Warn("check OpenTelemetry's variables", "error", text) }, withoutValues))
	rarely := rate.Sometimes{Interval: time.Minute}
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { rarely.Do(func() { log.Warn("cannot export spans", "error", err) }) }))

	var client otlptrace.Client
	switch protocol := cmp.Or(value(knob.OTelTracesProtocol), value(knob.OTelProtocol), "http/protobuf"); protocol {
	case "http/protobuf":
		client = otlptracehttp.NewClient()
	case "grpc":
		client = otlptracegrpc.NewClient()
	default:
		return nil, nil, fmt.Errorf("the OTLP protocol is %q: set OTEL_EXPORTER_OTLP_PROTOCOL to http/protobuf or grpc", protocol)
	}
	exporter, err := otlptrace.New(context.Background(), client)
	if err != nil {
		return nil, nil, fmt.Errorf("cannot export spans: %w", err)
	}
	service, err := resource.New(context.Background(), resource.WithAttributes(attribute.String("service.name", "serry-proxy")),
		resource.WithTelemetrySDK(), resource.WithFromEnv())
	if err != nil {
		return nil, nil, fmt.Errorf("OTEL_RESOURCE_ATTRIBUTES: %w", err)
	}
	provider := sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter), sdktrace.WithResource(service))
	return provider.Tracer("serry proxy"), func() {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		if err := provider.Shutdown(ctx); err != nil {
			log.Warn("the last spans were not exported", "error", err)
		}
	}, nil
}
