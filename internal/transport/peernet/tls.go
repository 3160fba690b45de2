package peernet

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"
)

// alpn is the application protocol by which a TLS client names its channel, so that the listener can choose the certificate.
func alpn(id [16]byte) string { return fmt.Sprintf("serry/%x", id) }

// channelTLS returns a channel's own copy of a configuration.
func channelTLS(cfg *tls.Config, id [16]byte) *tls.Config {
	if cfg == nil {
		return nil
	}
	cfg = cfg.Clone()
	cfg.NextProtos, cfg.SessionTicketsDisabled = []string{alpn(id)}, true
	return cfg
}

// acceptTLS runs the server's side of the TLS handshake. It also returns the configuration of the channel that the client has named.
func (e *Endpoint) acceptTLS(c net.Conn) (_ net.Conn, used *tls.Config, _ error) {
	_ = c.SetDeadline(time.Now().Add(HandshakeTime))
	t := tls.Server(c, &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		used = e.findTLS(hello.SupportedProtos)
		if used == nil {
			return nil, errors.New("TLS is not enabled here")
		}
		if used.GetConfigForClient != nil {
			if chosen, err := used.GetConfigForClient(hello); chosen != nil || err != nil {
				return chosen, err
			}
		}
		return used, nil
	}})
	if err := t.Handshake(); err != nil {
		return nil, nil, explainTLS(c, err)
	}
	return t, used, nil
}

func (e *Endpoint) findTLS(protocols []string) *tls.Config {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, c := range e.channels {
		if c.cfg.TLS != nil && slices.Contains(protocols, c.cfg.TLS.NextProtos[0]) {
			return c.cfg.TLS
		}
	}
	return nil
}

// dialTLS runs the client's handshake. serverName is checked against the certificate unless cfg names another.
func dialTLS(ctx context.Context, c net.Conn, cfg *tls.Config, serverName string) (net.Conn, error) {
	if cfg.ServerName == "" {
		cfg = cfg.Clone()
		cfg.ServerName = serverName
	}
	_ = c.SetDeadline(time.Now().Add(HandshakeTime))
	t := tls.Client(c, cfg)
	if err := t.HandshakeContext(ctx); err != nil {
		return nil, explainTLS(c, err)
	}
	return t, nil
}

// explainTLS converts a permanent TLS failure into a Refusal, so that it is not retried.
func explainTLS(c net.Conn, err error) error {
	if r, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		return refusal(Foreign, "%s is not a serry process: it sent %q", c.RemoteAddr(), r.RecordHeader[:])
	}
	if hungUp(err) {
		return errHungUp
	}
	if _, network := errors.AsType[net.Error](err); network && !tlsAlert(err) || errors.Is(err, context.Canceled) {
		return err
	}
	return refusal(Mismatch, "the TLS handshake with %s failed: %v; check that both sides use TLS and trust each other's certificates", c.RemoteAddr(), err)
}

// tlsAlert reports whether err stands for an alert of the TLS protocol.
func tlsAlert(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && (op.Op == "remote error" || op.Op == "local error")
}
