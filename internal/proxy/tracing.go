package proxy

import (
	"context"
	"io"
	"net/http"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

// The current span travels in the header traceparent, not in a context, because some calls to engines outlive the request's context.
// Without a tracer, that header is forwarded like any other. No span contains a prompt, an API key or a URL query.

// startSpan starts a child of the span in header's traceparent, and updates traceparent to refer to the child.
func (p *Proxy) startSpan(header http.Header, name string, kind trace.SpanKind, attributes ...attribute.KeyValue) trace.Span {
	format, carrier := propagation.TraceContext{}, propagation.HeaderCarrier(header)
	ctx, span := p.cfg.Tracer.Start(format.Extract(context.Background(), carrier), name, trace.WithSpanKind(kind), trace.WithAttributes(attributes...))
	format.Inject(ctx, carrier)
	return span
}

func statusAttribute(status int) attribute.KeyValue {
	return attribute.Int("http.response.status_code", status)
}

// traceCall starts the span of a client's request, and returns the function that ends it.
func (p *Proxy) traceCall(c *call) func(status int, f *failure) {
	if p.cfg.Tracer == nil {
		return func(int, *failure) {}
	}
	span := p.startSpan(c.http.Header, "POST "+c.api.path, trace.SpanKindServer, attribute.String("http.request.method", "POST"),
		attribute.String("http.route", c.api.path), attribute.String("serry.request_id", c.id))
	return func(status int, f *failure) {
		p.decisions.edit(func() {
			span.SetAttributes(statusAttribute(status), attribute.Int("serry.prompt_tokens", c.record.Tokens))
			if n := len(c.record.Attempts); n > 0 {
				span.SetAttributes(attribute.Int("serry.attempts", n), attribute.Int("serry.cached_tokens", c.record.Attempts[n-1].Prefill.Cached))
			}
		})
		if status >= http.StatusInternalServerError {
			span.SetStatus(codes.Error, f.code)
		}
		span.End()
	}
}

// tracedRoundTrip sends a request to an engine, in a span that lasts until the answer's body is closed.
func (p *Proxy) tracedRoundTrip(name string, request *http.Request) (*http.Response, error) {
	span := p.startSpan(request.Header, name, trace.SpanKindClient, attribute.String("http.request.method", request.Method),
		attribute.String("url.full", request.URL.Scheme+"://"+request.URL.Host+request.URL.EscapedPath()))
	response, err := p.transport.RoundTrip(request)
	if err != nil {
		span.SetStatus(codes.Error, err.Error())
		span.End()
		return nil, err
	}
	span.SetAttributes(statusAttribute(response.StatusCode))
	if response.StatusCode >= http.StatusBadRequest {
		span.SetStatus(codes.Error, "")
	}
	response.Body = tracedBody{response.Body, span}
	return response, nil
}

// tracedBody is a response body that ends its span when it is closed.
type tracedBody struct {
	io.ReadCloser
	span trace.Span
}

func (b tracedBody) Close() error {
	b.span.End()
	return b.ReadCloser.Close()
}

// closeLeg closes the body of an engine's answer. If an engine has failed the attempt with f, the leg's span gets an error.
func closeLeg(body io.Closer, f *failure) {
	if traced, ok := body.(tracedBody); ok && f != nil && f.source != nil {
		traced.span.SetStatus(codes.Error, f.code)
	}
	body.Close()
}
