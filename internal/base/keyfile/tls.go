package keyfile

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"
)

// TLS holds a certificate and the authorities to trust. It may lack either.
type TLS struct {
	certificate *File[*tls.Certificate]
	authorities *File[[]*x509.Certificate]
}

// OpenTLS follows the PEM files of a certificate, its key and the authorities. It skips a certFile or a caFile
// that is empty. An expired certificate is no error, since its renewal may be on the way.
func OpenTLS(certFile, keyFile, caFile string, log *slog.Logger) (_ *TLS, err error) {
	t := &TLS{}
	if certFile != "" {
		if t.certificate, err = open(certFile, log, certificateReader(certFile, keyFile)); err != nil {
			return nil, err
		}
	}
	if caFile != "" {
		if t.authorities, err = open(caFile, log, authorityReader(caFile)); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// pemOf returns a file's text in the form that package pem needs.
func pemOf(text string) []byte { return []byte(strings.TrimSpace(lineEnds.Replace(text))) }

func certificateReader(certFile, keyFile string) reader[*tls.Certificate] {
	readChain, readKey := source(certFile), source(keyFile)
	var parsed [2]string // parsing an RSA key is too slow to repeat every second
	return func(pair *tls.Certificate) (*tls.Certificate, error) {
		chain, err := readChain()
		key, keyErr := readKey()
		if err := errors.Join(err, keyErr); err != nil {
			return pair, err
		}
		if texts := [2]string{chain, key}; pair == nil || texts != parsed {
			next, err := tls.X509KeyPair(pemOf(chain), pemOf(key))
			if err == nil {
				next.Leaf, err = x509.ParseCertificate(next.Certificate[0])
			}
			if err != nil {
				return pair, fmt.Errorf("%s and %s must be a certificate and its key in PEM format, "+
					"without a passphrase: %w", certFile, keyFile, err)
			}
			pair, parsed = &next, texts
		}
		return pair, warnIfExpired(certFile, pair.Leaf.NotAfter)
	}
}

func authorityReader(path string) reader[[]*x509.Certificate] {
	read, parsed := source(path), ""
	return func(all []*x509.Certificate) ([]*x509.Certificate, error) {
		text, err := read()
		if err != nil {
			return all, err
		}
		if all == nil || text != parsed {
			next := parseCertificates(pemOf(text))
			if next == nil {
				return all, fmt.Errorf("%s: the file has no certificate in PEM", path)
			}
			all, parsed = next, text
		}
		return all, warnIfExpired(path, lastExpiry(all))
	}
}

// parseCertificates skips what it cannot parse, as x509.CertPool does.
func parseCertificates(text []byte) (all []*x509.Certificate) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil {
			all = append(all, c)
		}
	}
	return all
}

func lastExpiry(all []*x509.Certificate) time.Time {
	return slices.MaxFunc(all, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }).NotAfter
}

func warnIfExpired(path string, expiry time.Time) error {
	if time.Now().Before(expiry) {
		return nil
	}
	return warning{fmt.Errorf("the certificate in %s expired at %s, so new connections fail; renew it in place",
		path, expiry.Format(time.RFC3339))}
}

// Expiry returns when the certificate, or else the last of the authorities, expires. It returns the zero time if
// t is nil or has no certificate.
func (t *TLS) Expiry() time.Time {
	if t == nil || t.certificate == nil {
		return time.Time{}
	}
	expiry := t.certificate.Get().Leaf.NotAfter
	if t.authorities != nil {
		if last := lastExpiry(t.authorities.Get()); last.Before(expiry) {
			return last
		}
	}
	return expiry
}

// Problem says that Expiry has passed, or is empty.
func (t *TLS) Problem() string {
	expiry := t.Expiry()
	if expiry.IsZero() || time.Now().Before(expiry) {
		return ""
	}
	return fmt.Sprintf("the TLS certificate expired at %s, so new connections fail", expiry.Format(time.RFC3339))
}

// Certificate is for tls.Config.GetCertificate.
func (t *TLS) Certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	return t.certificate.Get(), nil
}

// roots returns nil, which stands for the system's authorities, if t has none.
func (t *TLS) roots() *x509.CertPool {
	if t.authorities == nil {
		return nil
	}
	pool := x509.NewCertPool()
	for _, c := range t.authorities.Get() {
		pool.AddCert(c)
	}
	return pool
}

// Client returns a client's configuration with the present contents of the files. Use it for one connection.
func (t *TLS) Client() *tls.Config {
	cfg := &tls.Config{RootCAs: t.roots()}
	if t.certificate != nil {
		cfg.GetClientCertificate = t.clientCertificate
	}
	return cfg
}

func (t *TLS) clientCertificate(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
	return t.certificate.Get(), nil
}

// Mutual returns a lasting configuration for both ends of peernet's connections. t must have all three files.
//
// A tls.Config cannot change its RootCAs, so the client verifies the server in VerifyConnection. That needs the
// name or address that was dialled in ConnectionState.ServerName, where peernet puts it.
func (t *TLS) Mutual() *tls.Config {
	return &tls.Config{
		ClientAuth: tls.RequireAndVerifyClientCert,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			return &tls.Config{
				GetCertificate: t.Certificate, SessionTicketsDisabled: true,
				ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: t.roots(),
			}, nil
		},
		GetClientCertificate: t.clientCertificate,
		InsecureSkipVerify:   true,
		VerifyConnection:     t.verifyServer,
	}
}

func (t *TLS) verifyServer(state tls.ConnectionState) error {
	if state.ServerName == "" {
		return errors.New("the server's name is not known, so its certificate cannot be verified")
	}
	options := x509.VerifyOptions{DNSName: state.ServerName, Roots: t.roots(), Intermediates: x509.NewCertPool()}
	for _, c := range state.PeerCertificates[1:] {
		options.Intermediates.AddCert(c)
	}
	_, err := state.PeerCertificates[0].Verify(options)
	return err
}
