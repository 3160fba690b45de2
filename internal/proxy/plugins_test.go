package proxy

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/resume"
)

func (s *server) announce(name, value string) {
	s.change(func() { s.header = http.Header{name: {value}} })
}

func (r *rig) setWeights(s *server, name string) {
	s.announce(resume.WeightsHeader, name)
	r.until(func() bool { return r.instance(s).Get("weights").Str == name })
}

func TestOnlyEqualVersionsArePaired(t *testing.T) {
	r := start(t, nil, P, D, D)
	for i, name := range []string{"2", "1", "1"} {
		r.setWeights(r.engines[i], name)
	}
	status := r.later(whole)
	r.until(func() bool {
		r.proxy.fleet.mu.Lock()
		defer r.proxy.fleet.mu.Unlock()
		return !r.proxy.fleet.warnedUnpaired.IsZero()
	})
	r.setWeights(r.engines[2], "2")
	require.Equal(t, http.StatusOK, status())
	for _, name := range []string{"2", "2", "", ""} {
		r.setWeights(r.engines[2], name)
		r.served(r.post(whole))
	}
	require.Empty(t, r.engines[1].requests())
}

func TestMixedVersionsCostNoRetry(t *testing.T) {
	r := startRoles(t, nil, withPlugin, P, D)
	r.setWeights(r.engines[0], "2")
	r.plan(note("aborted "+resume.MixedVersions+"\n\n"+`data: {"error":{"code":400}}`), 0, 0, 0, 0, 0)
	requireOneStream(t, r.do("POST", chatPath, streamed, resume.WeightsHeader, "a client's").text, 1)
	require.Equal(t, resume.Record, r.engines[0].requests()[0].header.Get(resume.Header))
	require.Equal(t, []string{"2"}, r.engines[1].requests()[5].header[resume.WeightsHeader])
}

func TestInstanceWithLessRoomIsTheLastResort(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	refusing := func(after ...int) string {
		r.plan(func(http.ResponseWriter, *http.Request, *mockVLLM) {
			r.plan(note("refused it has room for 9"), after...)
		}, 5)
		return r.do("POST", chatPath, twoChoices).text
	}
	requireOneStream(t, refusing(0), 2)
	for i, got := range r.engines[0].requests() {
		require.Equal(t, i == 2, got.body.Get(resume.Field+".less_room").Bool())
	}
	require.Contains(t, refusing(0, 9), "because it has room for 9")
}

func TestFeaturesThatAreOffAreShown(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	r.engines[0].announce(resume.OffHeader, "grammars,store_keys")
	r.until(func() bool { return r.get("/instances").Get("0.features_off.1").Str == "store_keys" })
	require.Regexp(t, `instance_features_off\{.*\} 2`, r.do("GET", "/metrics", "").text)
}

func TestRustFrontEndCountsAsVLLM(t *testing.T) {
	r := startVLLM(t, 2, nil, func(m *mockVLLM) { m.listed.Store(`"id":"mock","owned_by":"` + rustVLLM + `"`) })
	path, body := streamRequest(false, "")
	require.Equal(t, assemble(t, r.direct(path, body)), assemble(t, r.begin(path, body, 3, cut)()))
	r.counted(streamContinued, 1)
}
