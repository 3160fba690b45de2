package main

import (
	"crypto/tls"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/pflag"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/store"
)

// sizeValue is a flag for a number of bytes.
type sizeValue struct{ n *int64 }

func (v sizeValue) String() string { return bytesize.Exact(*v.n) }
func (v sizeValue) Type() string   { return "size" }

func (v sizeValue) Set(text string) error {
	n, ok := bytesize.Parse(text)
	if !ok {
		return errors.New("want a size such as 4096, 512MiB or 4GB")
	}
	*v.n = n
	return nil
}

// sizesValue is a flag for a number of bytes that may be repeated.
type sizesValue struct{ list *[]int64 }

func (v sizesValue) String() string { return "" }
func (v sizesValue) Type() string   { return "size" }

func (v sizesValue) Set(text string) error {
	*v.list = append(*v.list, 0)
	return sizeValue{&(*v.list)[len(*v.list)-1]}.Set(text)
}

// quotasValue is a flag that may be repeated: TENANT=SIZE.
type quotasValue map[string]int64

func (v quotasValue) String() string { return "" }
func (v quotasValue) Type() string   { return "tenant=size" }

func (v quotasValue) Set(text string) error {
	at := strings.LastIndex(text, "=")
	n, ok := bytesize.Parse(text[at+1:])
	if at < 1 || !ok {
		return errors.New("want a tenant and a size, such as team-a=4GB")
	}
	v[text[:at]] = n
	return nil
}

// tlsFlags name the PEM files of a master or a client.
type tlsFlags struct {
	cert, key, ca string
	files         *keyfile.TLS // set by config; nil without TLS
}

func (t *tlsFlags) add(f *pflag.FlagSet) {
	f.StringVar(&t.cert, "tls-cert", "", "PEM `file` with this process's certificate; turns on mutual TLS for the pool's TCP connections")
	f.StringVar(&t.key, "tls-key", "", "PEM `file` with its private key")
	f.StringVar(&t.ca, "tls-ca", "", "PEM `file` with the authority that signs the certificates of the pool")
}

func (t *tlsFlags) config() (_ *tls.Config, err error) {
	if *t == (tlsFlags{}) {
		return nil, nil
	}
	if t.cert == "" || t.key == "" || t.ca == "" {
		return nil, &exitCode{exitUsage, errors.New("TLS needs all of --tls-cert, --tls-key and --tls-ca")}
	}
	if t.files, err = keyfile.OpenTLS(t.cert, t.key, t.ca, nil); err != nil {
		return nil, fmt.Errorf("--tls-cert, --tls-key and --tls-ca: %w", err)
	}
	return t.files.Mutual(), nil
}

// storeExit gives an error of the store its exit code.
func storeExit(err error, s *signals) error {
	var known *exitCode
	switch {
	case err == nil || errors.As(err, &known):
		return err
	case s.first() != 0:
		return &exitCode{128 + int(s.first()), nil}
	case errors.Is(err, store.ErrInvalid):
		return &exitCode{exitUsage, err}
	case errors.Is(err, store.ErrNotFound), errors.Is(err, store.ErrExists):
		return &exitCode{exitKey, err}
	}
	return err
}
