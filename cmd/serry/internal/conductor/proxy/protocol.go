package proxy

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"strconv"
	"strings"

	"github.com/tidwall/gjson"
)

// Protocol is how a prefiller and a decoder are told about each other.
type Protocol string

// The protocols.
const (
	Mooncake Protocol = "mooncake" // vLLM's MooncakeConnector: both at once, with one transfer id
	NIXL     Protocol = "nixl"     // vLLM's NixlConnector: the prefiller's answer tells the decoder where the blocks are
	SGLang   Protocol = "sglang"   // both at once, with one bootstrap room
)

// Protocols lists all protocols.
var Protocols = []Protocol{Mooncake, NIXL, SGLang}

const defaultBootstrapPort = 8998

func (e *engine) bootstrapPort() int { return cmp.Or(e.Bootstrap, defaultBootstrapPort) }

func (e *engine) bootstrapURL() string {
	return "http://" + net.JoinHostPort(e.Host, strconv.Itoa(e.bootstrapPort()))
}

// splits reports whether a request can be split into a prefill and a decode. vLLM's transfer parameters describe one sequence.
func (p Protocol) splits(r *request) bool {
	return p == SGLang || r.choices == 1 && r.batch <= 1 && !r.get("use_beam_search").Bool()
}

// suspects returns the engines that the retry of a failed attempt avoids. An engine that waits for the other one of its pair also
// stalls or reports an error if that one is at fault. A decoder always waits, and SGLang's prefiller does too.
func (p Protocol) suspects(f *failure, placed *placement) []*engine {
	waited := placed.prefiller != nil && (p == SGLang || f.culprit == placed.decoder.engine)
	if waited && (f.code == "instance_stalled" || f.code == "instance_error") {
		return []*engine{placed.prefiller.engine, placed.decoder.engine}
	}
	return []*engine{f.culprit}
}

// bodies returns what the prefiller and the decoder are sent. With NIXL the latter is nil until the prefiller has answered.
func (p Protocol) bodies(r *request, prefiller *rank) (prefill, decode []byte) {
	switch p {
	case SGLang:
		both := r.encode(nil, bootstrapFields(r, prefiller.engine))
		return both, both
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

// vllmPrefill asks for exactly one token. vLLM keeps the blocks only of a request that has ended by its length, so nothing may
// stop it earlier.
func vllmPrefill(r *request, parameters string) []byte {
	more := `"stream":false,"max_tokens":1,"ignore_eos":true,`
	if r.has("max_completion_tokens") {
		more += `"max_completion_tokens":1,`
	}
	return r.encode(func(name string) bool {
		switch name {
		case "stream", "stream_options", "max_tokens", "max_completion_tokens", "min_tokens", "ignore_eos", "stop", "stop_token_ids":
			return false
		}
		return true
	}, more+`"kv_transfer_params":{"do_remote_decode":true,"do_remote_prefill":false,`+parameters+`}`)
}

// nixlDecode passes the prefiller's transfer parameters on. If it has returned none, the decoder computes the prompt itself.
func nixlDecode(r *request, prefillAnswer []byte) []byte {
	if parameters := gjson.GetBytes(prefillAnswer, "kv_transfer_params"); parameters.IsObject() {
		return r.encode(nil, `"kv_transfer_params":`+parameters.Raw)
	}
	return r.encode(nil, "")
}

func bootstrapFields(r *request, prefiller *engine) string {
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
		each(func() string { return quote(prefiller.Host) }),
		each(func() string { return strconv.Itoa(prefiller.bootstrapPort()) }),
		each(func() string { return strconv.FormatInt(mathrand.Int64N(1<<62), 10) }))
}

func quote(s string) string {
	b, _ := json.Marshal(s)
	return string(b)
}
