package peernet

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"
)

// alpn is the application protocol by which a TLS client names its channel, so that the listener can choose the certificate.
func alpn(id [16]byte) string { return fmt.Sprintf("serry/%x", id) }

// alertNotHere, which TLS calls unrecognized_name, stands for errNotHere. The channel may open later, so a
// dialler must not take this alert for a difference in the settings.
const alertNotHere tls.AlertError = 112

// protection says how a TCP connection is encrypted. The zero value is plain text.
type protection struct {
	given   *tls.Config // ChannelConfig.TLS
	derived bool        // the keys come from the secret
}

func (cfg *ChannelConfig) protection() protection { return protection{cfg.TLS, cfg.encrypts()} }

// givenTLS returns a copy of cfg.TLS for one connection.
func (cfg *ChannelConfig) givenTLS() *tls.Config {
	own := cfg.TLS.Clone()
	own.NextProtos, own.SessionTicketsDisabled = []string{alpn(cfg.ID)}, true
	return own
}

// acceptTLS runs the server's side of the TLS handshake, for the channel that the client has named.
func (e *Endpoint) acceptTLS(c net.Conn) (_ net.Conn, used protection, _ error) {
	_ = c.SetDeadline(time.Now().Add(max(HandshakeTime, e.maxStall())))
	var refused error // why the handshake is bound to fail
	t := tls.Server(c, &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		named := e.findNamed(hello.SupportedProtos)
		if len(named) == 0 {
			refused = errNotHere
			return &tls.Config{}, nil // without a certificate, it sends alertNotHere
		}
		named = slices.DeleteFunc(named, func(cfg *ChannelConfig) bool { return !cfg.UsesTLS() })
		if len(named) == 0 {
			return nil, errors.New("TLS is not enabled here")
		}
		for _, cfg := range named {
			if key := cfg.keyNamed(hello.ServerName); key != nil {
				used = cfg.protection()
				return derivedTLS(cfg.ID, key)
			}
		}
		cfg := named[0]
		used = cfg.protection()
		if cfg.encrypts() { // from a random key, the dialler learns only that the secrets differ
			refused = errOtherKey
			return derivedTLS(cfg.ID, []byte(rand.Text()))
		}
		if cfg.TLS.GetConfigForClient != nil {
			if chosen, err := cfg.TLS.GetConfigForClient(hello); chosen != nil || err != nil {
				return chosen, err
			}
		}
		return cfg.givenTLS(), nil
	}})
	err := t.Handshake()
	if err == nil {
		return t, used, nil
	}
	return nil, used, explainTLS(c, cmp.Or(refused, err))
}

// findNamed returns the channels that a TLS client has named. The awaited one counts while none of them is open.
func (e *Endpoint) findNamed(protocols []string) (named []*ChannelConfig) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, c := range e.channels {
		if slices.Contains(protocols, alpn(c.cfg.ID)) {
			named = append(named, &c.cfg)
		}
	}
	if named == nil && e.awaited != nil && slices.Contains(protocols, alpn(e.awaited.ID)) {
		named = append(named, e.awaited)
	}
	return named
}

// clientTLS returns the dialler's configuration. serverName is checked against a certificate, unless cfg.TLS names another.
func (cfg *ChannelConfig) clientTLS(key []byte, serverName string) (*tls.Config, error) {
	if cfg.encrypts() {
		return derivedTLS(cfg.ID, key)
	}
	own := cfg.givenTLS()
	own.ServerName = cmp.Or(own.ServerName, serverName)
	if verify := own.VerifyConnection; verify != nil {
		own.VerifyConnection = func(state tls.ConnectionState) error {
			state.ServerName = own.ServerName // TLS leaves an IP address out
			return verify(state)
		}
	}
	return own, nil
}

// dialTLS runs the client's handshake.
func (cfg *ChannelConfig) dialTLS(ctx context.Context, c net.Conn, key []byte, serverName string) (net.Conn, error) {
	own, err := cfg.clientTLS(key, serverName)
	if err != nil {
		return nil, err
	}
	_ = c.SetDeadline(time.Now().Add(cfg.HandshakeTime()))
	t := tls.Client(c, own)
	if err := t.HandshakeContext(ctx); err != nil {
		if receivedAlert(err, alertNotHere) {
			return nil, errNotHere
		}
		if cfg.encrypts() && tlsAlert(err) {
			return nil, refusal(Mismatch, "%s does not encrypt its connections, and SERRY_ENCRYPT is on here; "+
				"set SERRY_ENCRYPT=on in both processes, with serry 0.5.0 or later", c.RemoteAddr())
		}
		return nil, explainTLS(c, err)
	}
	return t, nil
}

// explainTLS converts a permanent TLS failure into a Refusal, so that it is not retried.
func explainTLS(c net.Conn, err error) error {
	if err == errNotHere {
		return err
	}
	if r, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		return refusal(Foreign, "%s is not a serry process: it sent %q", c.RemoteAddr(), r.RecordHeader[:])
	}
	if errors.Is(err, errOtherKey) {
		return refusal(WrongKey, "authentication failed: %s has another secret, or uses certificates; %s", c.RemoteAddr(), secretAdvice)
	}
	if hungUp(err) || errors.Is(err, io.ErrUnexpectedEOF) { // the peer may stop within a record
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

// receivedAlert reports whether the peer has sent this alert. Package tls does not export its type.
func receivedAlert(err error, alert tls.AlertError) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "remote error" && op.Err.Error() == alert.Error()
}
