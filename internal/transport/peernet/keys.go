package peernet

import (
	"crypto/sha256"
	"crypto/tls"
	"log/slog"
	"net"
	"slices"
)

// OneKey returns a ChannelConfig.Keys that never changes.
func OneKey(key []byte) func() [][]byte { return func() [][]byte { return [][]byte{key} } }

// keyring returns the channel's present keys, or one empty key if it has no secret. A dialler proves the first,
// and on a new connection the next if that was refused. An acceptor answers with the key that was proved.
func (cfg *ChannelConfig) keyring() [][]byte {
	switch {
	case cfg.Keys != nil:
		return cfg.Keys()
	case cfg.Secret.IsSet():
		return cfg.derive(cfg.Secret.Get())
	}
	return [][]byte{nil}
}

// derive returns the channel's key for each secret. An encrypted channel has other keys than a plain one, so that
// the two refuse each other over a Unix socket too.
func (cfg *ChannelConfig) derive(secrets []string) (keys [][]byte) {
	for _, secret := range secrets {
		sum := sha256.Sum256(slices.Concat(cfg.ID[:], []byte(secret)))
		if cfg.encrypts() {
			sum = [sha256.Size]byte(expand(sum[:], "serry encrypted channel"))
		}
		keys = append(keys, sum[:])
	}
	return keys
}

// encrypts reports whether the channel's TLS keys come from its secret.
func (cfg *ChannelConfig) encrypts() bool { return cfg.Secret.Encrypts }

// UsesTLS reports whether the channel's TCP connections are encrypted.
func (cfg *ChannelConfig) UsesTLS() bool { return cfg.Secret.Encrypts || cfg.TLS != nil }

var errNoLongSecret = refusal(WrongKey, "SERRY_SECRET_FILE has no secret that is long enough for SERRY_ENCRYPT=on")

// withEachKey calls dial with each key, until one is not refused. So it reaches a peer that has missed an edit
// of a rotation. It warns of that peer, which the rotation's last edit would cut off.
func (c *Channel) withEachKey(dial func(key []byte) (*Stream, error)) (s *Stream, err error) {
	err = errNoLongSecret
	for i, key := range c.cfg.keyring() {
		s, err = dial(key)
		if err == nil && i > 0 {
			c.e.log.Log(s.ctx, c.e.warn.level(), "a peer refuses the first line of SERRY_SECRET_FILE, and accepts "+
				"another secret of that file; give it the present file before you delete a line", "peer", s.String())
		}
		if !refusedFor(err, WrongKey) {
			break
		}
	}
	return s, err
}

// WarnIfOpen warns if other hosts could use such a channel of e without a secret or a certificate. what names the
// server, and risk says what they could do.
func (e *Endpoint) WarnIfOpen(cfg *ChannelConfig, log *slog.Logger, what, risk string) {
	needsCertificate := cfg.TLS != nil && cfg.TLS.ClientAuth >= tls.RequireAnyClientCert
	if cfg.Secret.IsSet() || needsCertificate {
		return
	}
	for _, l := range e.listeners {
		if at, tcp := l.Addr().(*net.TCPAddr); tcp && !at.IP.IsLoopback() {
			log.Warn(what+" listens beyond loopback without a secret, so whoever reaches it can "+risk+
				"; set SERRY_SECRET or SERRY_SECRET_FILE", "address", at.String())
			return
		}
	}
}
