package proxy

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// Protocol is how a prefiller and a decoder are told about each other.
type Protocol string

// The protocols.
const (
	Mooncake Protocol = "mooncake" // vLLM's MooncakeConnector: prefill and then decode, linked by a transfer id
	NIXL     Protocol = "nixl"     // vLLM's NixlConnector: the prefiller's answer tells the decoder where the blocks are
	SGLang   Protocol = "sglang"   // prefill and decode are sent at once, linked by a bootstrap room number
)

// Protocols lists all protocols.
var Protocols = []Protocol{Mooncake, NIXL, SGLang}

const defaultBootstrapPort = 8998

func (e *engine) bootstrapPort() int { return cmp.Or(e.Bootstrap, defaultBootstrapPort) }

func (e *engine) bootstrapURL() string {
	return "http://" + net.JoinHostPort(e.Host, strconv.Itoa(e.bootstrapPort()))
}

// splits reports whether a request can be split into a prefill and a decode. vLLM's transfer parameters describe one sequence, and
// only a decoder has the earlier turns of a stored response.
func (p Protocol) splits(r *request) bool {
	if p == SGLang || !r.api.generates() {
		return r.api.generates()
	}
	stored := r.api == responsesAPI && (r.has("previous_response_id") || r.get("background").Bool())
	return r.api != generateAPI && !stored && r.choices == 1 && r.batch <= 1 && !r.get("use_beam_search").Bool()
}

// suspects returns the ranks that a retry should avoid, the culprit first. An engine that waits for its partner also stalls or reports
// an error when the partner is at fault, so both are suspects then. Every decoder waits for the KV transfer, and SGLang's prefiller does
// too.
func (p Protocol) suspects(f *failure, placed *placement) []*rank {
	ranks := []*rank{placed.decoder, placed.prefiller}
	if f.culprit != placed.decoder.engine {
		slices.Reverse(ranks)
	}
	waited := placed.prefiller != nil && (p == SGLang || f.culprit == placed.decoder.engine)
	if waited && !f.refusal && (f.code == "instance_stalled" || f.code == "instance_error") {
		return ranks
	}
	return ranks[:1]
}

// bodies returns the request bodies for the prefiller and the decoder. With NIXL, decode is nil, because it depends on the prefiller's
// answer.
func (p Protocol) bodies(r *request, prefiller *rank) (prefill, decode []byte) {
	switch p {
	case SGLang:
		fields := bootstrapFields(r, prefiller)
		if prefiller.siblings <= 1 {
			both := r.encode(nil, fields)
			return both, both
		}
		return r.encode(nil, fields+`,"routed_dp_rank":`+prefiller.header), r.encode(nil, fields+`,"disagg_prefill_dp_rank":`+prefiller.header)
	case NIXL:
		return vllmPrefill(r, `"remote_engine_id":null,"remote_block_ids":null,"remote_host":null,"remote_port":null`), nil
	}
	id := `"transfer_id":"xfer-` + rand.Text() + `"`
	return vllmPrefill(r, id), r.encode(nil, `"kv_transfer_params":{"do_remote_decode":false,"do_remote_prefill":true,`+id+`,`+prefiller.remote+`}`)
}

// remoteFields returns the transfer parameters that name a Mooncake prefiller's rank.
func remoteFields(e *engine, engineID string) string {
	return `"remote_bootstrap_addr":` + quote(e.bootstrapURL()) + `,"remote_engine_id":` + quote(engineID)
}

func vllmPrefill(r *request, parameters string) []byte {
	parameters = `{"do_remote_decode":true,"do_remote_prefill":false,` + parameters + `}`
	if state := resume.ForPrefiller(r.get(resume.Field)); state != "" {
		parameters += `,"` + resume.Field + `":` + state
	}
	return oneToken(r, parameters)
}

// oneToken returns a request body that asks for exactly one token. vLLM keeps a request's blocks only if the request ended at its length
// limit, so the body drops everything that could stop it earlier.
func oneToken(r *request, parameters string) []byte {
	more := `"stream":false,"max_tokens":1,"ignore_eos":true,`
	switch {
	case r.api == responsesAPI:
		more = `"stream":false,"max_output_tokens":1,"ignore_eos":true,"store":false,`
	case r.api == messagesAPI:
		more = `"stream":false,"max_tokens":1,`
	case r.has("max_completion_tokens"):
		more += `"max_completion_tokens":1,`
	}
	return r.encode(func(name string) bool {
		switch name {
		case "stream", "stream_options", "max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens", "ignore_eos", "stop",
			"stop_token_ids", "stop_sequences", "store", "return_token_ids", resume.Field:
			return false
		}
		return true
	}, more+`"kv_transfer_params":`+parameters)
}

// decodeAfter returns the decoder's request body, given the prefiller's answer. With NIXL it has the transfer parameters from that answer,
// and with Mooncake it is planned. If the prefiller has kept no blocks, the body has no transfer parameters, and the decoder computes the
// prompt itself. That happens if the first token is a stop token, which the Messages API cannot prevent.
func (p Protocol) decodeAfter(r *request, answer, planned []byte) []byte {
	if parameters := gjson.GetBytes(answer, "kv_transfer_params"); p == NIXL && parameters.IsObject() {
		return r.encode(nil, `"kv_transfer_params":`+parameters.Raw)
	}
	if p == Mooncake && (r.api != messagesAPI || gjson.GetBytes(answer, "stop_reason").Str == "max_tokens") {
		return planned
	}
	return r.encode(nil, "")
}

// checkForSGLangPair returns the error of a request that a prefiller and a decoder of SGLang cannot serve.
func checkForSGLangPair(r *request) *failure {
	switch {
	case r.choices > 1: // SGLang gives every sample the first one's bootstrap room, so all but one would wait forever
		return fail(http.StatusBadRequest, "unsupported_n",
			"SGLang cannot serve n above 1 with separate prefill and decode instances; send one request for each choice")
	case r.batch > maxBatch:
		return fail(http.StatusBadRequest, "too_many_prompts", "a request may have at most %d prompts", maxBatch)
	}
	return nil
}

// bootstrapFields returns the JSON members that name an SGLang prefiller. By default, SGLang expects the room number modulo the number of
// ranks to be the prefiller's rank.
func bootstrapFields(r *request, prefiller *rank) string {
	each := func(value func() string) string {
		if r.batch == 0 {
			return value()
		}
		list := make([]string, r.batch)
		for i := range list {
			list[i] = value()
		}
		return "[" + strings.Join(list, ",") + "]"
	}
	return fmt.Sprintf(`"bootstrap_host":%s,"bootstrap_port":%s,"bootstrap_room":%s`,
		each(func() string { return quote(prefiller.engine.Host) }),
		each(func() string { return strconv.Itoa(prefiller.engine.bootstrapPort()) }),
		each(func() string {
			return strconv.FormatInt(mathrand.Int64N(1<<52)*int64(prefiller.siblings)+int64(prefiller.index), 10)
		}))
}

func quote(s string) string {
	b, _ := json.Marshal(s)
	return string(b)
}
