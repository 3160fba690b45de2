package proxy

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"time"
)

// This file decides which of the proxy's own API keys an engine is sent, and for which requests.

const keyAdvice = "give the instance's API key with --engine-key-file"

// maxDenials is how often a request outside the scheduler is sent again after the proxy's key was refused.
const maxDenials = 16

var errKeyRefused = errors.New("it refuses the proxy's API key: check --engine-key-file")

// engineKeys returns the keys that the proxy has for the engines, in the order of their file.
func (c *Config) engineKeys() []string {
	switch {
	case c.EngineKey != nil:
		return c.EngineKey.Get().All
	case c.APIKey != "":
		return []string{c.APIKey}
	}
	return nil
}

// LendsKey reports whether a client that sends no key is served with the proxy's own.
func (c *Config) LendsKey() bool {
	return c.ClientKeys == nil && !c.PrivateKey && (c.EngineKey != nil || c.APIKey != "")
}

// usesOwnKey reports whether the engines get the proxy's key with a client's request, in place of the client's.
func (c *Config) usesOwnKey(client http.Header) bool {
	return c.ClientKeys != nil || c.LendsKey() && len(client["Authorization"]) == 0
}

// keyring remembers which key one engine accepts. Engines have different keys while those are changed one at a time.
// All methods take the current result of Config.engineKeys.
type keyring struct {
	mu      sync.Mutex
	listed  []string
	keys    []string // listed, and then the key that was in use before that changed
	current int
	doubted bool // the keys have changed, or the engine has refused one, since it was last asked
}

// follow takes over a changed list of keys. The caller holds the lock.
func (k *keyring) follow(listed []string) {
	if k.keys != nil && slices.Equal(listed, k.listed) {
		return
	}
	keys := slices.Clone(listed)
	if k.keys != nil && !slices.Contains(keys, k.keys[k.current]) {
		keys = append(keys, k.keys[k.current])
	}
	if len(keys) == 0 {
		keys = []string{""}
	}
	k.listed, k.keys, k.current, k.doubted = listed, keys, 0, true
}

// key returns the key to send, or "" if the proxy has none.
func (k *keyring) key(listed []string) string {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.follow(listed)
	return k.keys[k.current]
}

// unsettled reports whether the engine should be asked again which key it accepts.
func (k *keyring) unsettled(listed []string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.follow(listed)
	return k.doubted
}

// candidates returns the keys to ask the engine about, beginning with the current one.
func (k *keyring) candidates(listed []string) []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.follow(listed)
	k.doubted = false
	return slices.Concat(k.keys[k.current:], k.keys[:k.current])
}

// accepted records that the engine has accepted a key.
func (k *keyring) accepted(key string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if i := slices.Index(k.keys, key); i >= 0 && !k.doubted {
		k.current = i
	}
}

// refused moves on from a key that the engine has refused. Behind a router it draws the next one by chance, because
// keys and engines that both take turns might never meet.
func (k *keyring) refused(key string, router bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.doubted = true
	if k.keys[k.current] == key {
		k.current = either(router, rand.IntN(len(k.keys)), (k.current+1)%len(k.keys))
	}
}

func (f *fleet) keyOf(e *engine) string { return e.keys.key(f.cfg.engineKeys()) }

// accepts reports whether the engine may get a request. ownKey says whether that would carry the proxy's key. The caller
// holds the fleet's lock.
func (e *engine) accepts(ownKey bool) bool { return !ownKey || !e.refusesKey }

// getModels returns an engine's /v1/models, and finds the key that it accepts.
func (f *fleet) getModels(ctx context.Context, e *engine) (body []byte, err error) {
	for _, key := range e.keys.candidates(f.cfg.engineKeys()) {
		body, _, err = f.getURL(ctx, e.URL+"/v1/models", key, f.cfg.ProbeTimeout)
		if err == nil {
			e.keys.accepted(key)
		}
		if !errors.Is(err, errKey) {
			break
		}
	}
	return body, err
}

// noteKey records whether an engine refuses all of the proxy's keys. The caller holds the lock.
func (f *fleet) noteKey(e *engine, refusal error) {
	refuses := refusal != nil
	switch {
	case refuses == e.refusesKey:
	case !refuses:
		f.cfg.Log.Info("instance accepts the proxy's API key", "role", e.role, "url", e.URL)
	case f.cfg.ClientKeys != nil:
		f.cfg.Log.Warn("instance gets no requests", "role", e.role, "url", e.URL, "error", errKeyRefused)
	default:
		f.cfg.Log.Warn("cannot read an instance's models, so it may get requests for any model", "role", e.role, "error", refusal)
	}
	e.refusesKey, e.lockedOut = refuses, refuses && f.cfg.ClientKeys != nil
}

// denies reports whether a response refuses the proxy's own key. If so, the engine is sent another key next time, and is
// asked which one it accepts. Only that answer can take it out of service, because a request may have caused the 401.
func (p *Proxy) denies(e *engine, client http.Header, response *http.Response) bool {
	if response.StatusCode != http.StatusUnauthorized || !p.cfg.usesOwnKey(client) {
		return false
	}
	e.keys.refused(bearer(response.Request.Header), p.cfg.Router)
	e.checkSoon()
	return true
}

// keyRefusal returns the error of a request that no instance takes with the proxy's key. If the proxy has checked the
// client's key, then that cannot be the cause.
func (p *Proxy) keyRefusal() *failure {
	if p.cfg.ClientKeys == nil {
		return fail(http.StatusUnauthorized, "invalid_api_key", "the API key is missing; send it as a bearer token")
	}
	return fail(http.StatusBadGateway, "engine_key",
		"the instance needs another API key than the proxy has; the proxy's operator must check --engine-key-file")
}

// unserved returns the error of a request for which no instance is ready.
func (p *Proxy) unserved(r *http.Request) *failure {
	if p.refusedOwnKey(r.Header) {
		return p.keyRefusal()
	}
	return p.noInstance()
}

// refusedOwnKey reports whether a request has found no instance because those that work refuse the proxy's key.
func (p *Proxy) refusedOwnKey(client http.Header) (refused bool) {
	p.fleet.decide(func(time.Time) {
		refused = slices.ContainsFunc(p.fleet.engines, func(e *engine) bool { return e.refusesKey && e.live.Ready() })
	})
	return refused && p.cfg.usesOwnKey(client)
}
