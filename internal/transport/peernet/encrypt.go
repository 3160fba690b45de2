package peernet

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"time"
)

// With SERRY_ENCRYPT, connections use TLS 1.3 without an authority. Both sides derive the same Ed25519 key from the
// channel's key, present a certificate of it, and accept no other public key. TLS itself proves that the peer has
// the private key, and makes the keys of the session, so a secret that leaks later reveals no recorded traffic.
//
// The server name says which of the acceptor's keys the dialler uses.

var errOtherKey = errors.New("the peer's TLS key is derived from another secret")

// expand derives 32 bytes for one purpose from a key.
func expand(key []byte, purpose string) []byte {
	out, err := hkdf.Key(sha256.New, key, nil, purpose, sha256.Size)
	if err != nil {
		panic(err) // it fails only for a length that is out of range
	}
	return out
}

func serverNameOf(key []byte) string {
	return "k" + hex.EncodeToString(expand(key, "serry TLS name")[:16])
}

// derivedTLS returns the configuration of either side of one connection.
func derivedTLS(id [16]byte, key []byte) (*tls.Config, error) {
	private := ed25519.NewKeyFromSeed(expand(key, "serry TLS key"))
	public := private.Public().(ed25519.PublicKey)
	template := &x509.Certificate{NotAfter: time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	return &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{alpn(id)}, SessionTicketsDisabled: true,
		ServerName:   serverNameOf(key),
		Certificates: []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: private}},
		ClientAuth:   tls.RequireAnyClientCert, InsecureSkipVerify: true, // VerifyConnection checks the key instead
		VerifyConnection: func(state tls.ConnectionState) error {
			if len(state.PeerCertificates) == 0 || !public.Equal(state.PeerCertificates[0].PublicKey) {
				return errOtherKey
			}
			return nil
		},
	}, err
}

// keyNamed returns the accepted key with this server name, or nil.
func (cfg *ChannelConfig) keyNamed(name string) []byte {
	for _, key := range cfg.keyring() {
		if cfg.encrypts() && serverNameOf(key) == name {
			return key
		}
	}
	return nil
}
