package peernet

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/keyfile"
)

// secretOf returns the secret of a file in which each letter of lines stands for a long line.
func secretOf(t *testing.T, lines string, encrypts bool) keyfile.Secret {
	path, text := filepath.Join(t.TempDir(), "secret"), ""
	for _, letter := range lines {
		text += strings.Repeat(string(letter), 32) + "\n"
	}
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	t.Setenv("SERRY_SECRET_FILE", path)
	s, err := keyfile.OpenSecret("", slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	s.Encrypts = encrypts
	return s
}

func withSecret(t *testing.T, s keyfile.Secret) *Channel {
	return channel(t, listen(t, Config{}), ChannelConfig{Secret: s})
}

func TestOneCommonSecretSuffices(t *testing.T) {
	for _, encrypts := range []bool{false, true} {
		stages := []string{"o", "on", "no", "n"}
		for _, from := range stages {
			for _, to := range stages {
				a, b := withSecret(t, secretOf(t, from, encrypts)), withSecret(t, secretOf(t, to, encrypts))
				_, overTCP := a.Connect(short(t), b.addr.TCP[0])
				_, overUnix := a.Peer(b.Address()).Call(short(t), methodEcho, nil)
				for _, err := range []error{overTCP, overUnix} {
					if strings.ContainsAny(to, from) {
						require.NoError(t, err, "%s to %s", from, to)
					} else {
						require.ErrorIs(t, err, ErrSecret, "%s to %s", from, to)
						require.ErrorContains(t, err, "SERRY_SECRET")
					}
				}
			}
		}
	}
}

func TestARefusalOutranksAnAddressWithoutAListener(t *testing.T) {
	a, b := withSecret(t, secretOf(t, "a", false)), withSecret(t, secretOf(t, "b", false))
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, closed.Close())
	at := b.Address()
	at.TCP = append(slices.Clone(at.TCP), closed.Addr().String())
	_, err = a.Peer(at).Call(short(t), methodEcho, nil)
	require.ErrorIs(t, err, ErrSecret)
	require.NotErrorIs(t, err, ErrAbsent)
}

func TestAFileAndAVariableWithTheSameLines(t *testing.T) {
	whole, err := keyfile.OpenSecret(strings.Repeat("a", 32)+"\n"+strings.Repeat("b", 32), nil)
	require.NoError(t, err)
	a, b := withSecret(t, secretOf(t, "ab", false)), withSecret(t, whole)
	echoes(t, connect(t, a, b.addr.TCP[0]))
	echoes(t, connect(t, b, a.addr.TCP[0]))
	echoes(t, a.Peer(b.Address()))
}

func TestAnEncryptingAndAPlainChannelRefuseEachOther(t *testing.T) {
	secure, plain := withSecret(t, secretOf(t, "s", true)), withSecret(t, secretOf(t, "s", false))
	for _, c := range [][2]*Channel{{secure, plain}, {plain, secure}} {
		_, err := c[0].Connect(short(t), c[1].addr.TCP[0])
		require.ErrorContains(t, err, "set SERRY_ENCRYPT=on in both")
		require.True(t, refusedFor(err, Mismatch))
		_, err = c[0].Peer(c[1].Address()).Call(short(t), methodEcho, nil)
		require.ErrorContains(t, err, "SERRY_ENCRYPT")
	}
}

// A client that accepts any server, and has the key of the inner handshake, still needs the key of TLS.
func TestTheAcceptorChecksTheDiallersTLSKey(t *testing.T) {
	server := withSecret(t, secretOf(t, "s", true))
	key := server.cfg.keyring()[0]
	other, err := derivedTLS(testID, []byte("other"))
	require.NoError(t, err)
	other.ServerName, other.VerifyConnection = serverNameOf(key), nil
	client := channel(t, listen(t, Config{}), ChannelConfig{Keys: OneKey(key), TLS: other})
	_, err = client.Connect(short(t), server.addr.TCP[0])
	require.Error(t, err)
	other.Certificates = nil
	_, err = client.Connect(short(t), server.addr.TCP[0])
	require.Error(t, err)
}

func TestEncryptedCallsAreUnreadable(t *testing.T) {
	for _, encrypts := range []bool{false, true} {
		s := secretOf(t, "s", encrypts)
		cfg, seen := ChannelConfig{Secret: s, OnlyTCP: true}, make(chan []byte, 1)
		a, b := pair(t, cfg)
		relay := fakeServer(t, func(c net.Conn) {
			far, err := net.Dial("tcp", b.addr.TCP[0])
			if err != nil {
				return
			}
			defer far.Close()
			go func() { _, _ = io.Copy(c, far) }()
			var sent bytes.Buffer
			_, _ = io.Copy(far, io.TeeReader(c, &sent))
			seen <- slices.Clone(sent.Bytes())
		})
		p := connect(t, a, relay)
		echoes(t, p)
		require.NoError(t, p.Close())
		require.Equal(t, !encrypts, bytes.Contains(<-seen, []byte("hello")))
	}
}

func TestChannelsOfOneEndpointShareTLS(t *testing.T) {
	for _, cfg := range []ChannelConfig{{TLS: testTLS()}, {Secret: secretOf(t, "s", true)}} {
		cfg.OnlyTCP, cfg.BySession = true, true
		e, client := listen(t, Config{}), channel(t, listen(t, Config{}), cfg)
		for range 2 {
			echoes(t, client.Peer(channel(t, e, cfg).Address()))
		}
	}
}

func TestWarnIfOpen(t *testing.T) {
	for _, c := range []struct {
		listen string
		cfg    ChannelConfig
		warns  bool
	}{
		{"127.0.0.1", ChannelConfig{}, false},
		{"0.0.0.0", ChannelConfig{}, true},
		{"0.0.0.0", ChannelConfig{TLS: testTLS()}, true},
		{"0.0.0.0", ChannelConfig{Secret: secretOf(t, "s", false)}, false},
	} {
		var log strings.Builder
		listen(t, Config{Listen: []string{c.listen}}).WarnIfOpen(&c.cfg, slog.New(slog.NewTextHandler(&log, nil)), "it", "read")
		require.Equal(t, c.warns, strings.Contains(log.String(), "without a secret"), c)
	}
}

func TestAPeerThatLacksTheFirstSecretIsLogged(t *testing.T) {
	for lines, warns := range map[string]bool{"o": true, "on": false} {
		var log strings.Builder
		e := listen(t, Config{Log: slog.New(slog.NewTextHandler(&log, nil))})
		a, b := channel(t, e, ChannelConfig{Secret: secretOf(t, "no", false)}), withSecret(t, secretOf(t, lines, false))
		connect(t, a, b.addr.TCP[0])
		require.Equal(t, warns, strings.Contains(log.String(), "refuses the first line"))
	}
}

func TestAChannelThatIsNotOpenYetIsAbsent(t *testing.T) {
	secret := secretOf(t, "s", true)
	for _, cfg := range []ChannelConfig{{ID: testID}, {ID: testID, TLS: testTLS()}, {ID: testID, Secret: secret}} {
		for _, awaited := range []*ChannelConfig{nil, &cfg} {
			e, client := listen(t, Config{Awaited: awaited}), channel(t, listen(t, Config{}), cfg)
			_, err := client.Connect(short(t), e.addr.TCP[0])
			require.True(t, refusedFor(err, NotHere), err)
			// Release 0.5.0 understands only a refusal of the inner handshake, which has the acceptor's text.
			r, _ := errors.AsType[*Refusal](err)
			require.Equal(t, awaited != nil || !cfg.UsesTLS(), r.Said != "")
			channel(t, e, cfg)
			echoes(t, connect(t, client, e.addr.TCP[0]))
		}
	}
}

func TestAPeerThatStopsWithinATLSRecordIsTriedAgain(t *testing.T) {
	near, far := net.Pipe()
	go func() {
		_, _ = far.Read(make([]byte, 1<<16))
		_, _ = far.Write([]byte{22, 3, 3, 0, 100, 2}) // the first of a record's 100 bytes
		_ = far.Close()
	}()
	cfg := ChannelConfig{ID: testID, TLS: testTLS()}
	_, err := cfg.dialTLS(t.Context(), near, nil, "localhost")
	require.ErrorIs(t, err, errHungUp)
}
