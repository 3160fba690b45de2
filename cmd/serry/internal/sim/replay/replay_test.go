package replay

import (
	"bytes"
	"compress/gzip"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
	"github.com/serry-project/serry/internal/testing/long"
)

const (
	early = `{"timestamp": 1000, "input_length": 1100, "output_length": 5, "hash_ids": [0, 1, 2]}`
	late  = `{"timestamp": 3500.0, "input_length": 512, "output_length": 0, "hash_ids": [18446744073709551615], "other": "x"}`
)

func TestReadAsPeopleSaveIt(t *testing.T) {
	plain := early + "\n" + late
	wide, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(plain)
	require.NoError(t, err)
	var zipped bytes.Buffer
	w := gzip.NewWriter(&zipped)
	_, _ = w.Write([]byte(plain))
	require.NoError(t, w.Close())
	for _, text := range []string{plain, "\ufeff" + early + "\r\n\r\n  \n\ufeff" + late + "\r\n", late + "\r" + early, wide, zipped.String()} {
		trace, err := Read(strings.NewReader(text), 512)
		require.NoError(t, err, text)
		require.Equal(t, []Request{{0, 1100, 5, []prefix.Key{0, 1}}, {2.5, 512, 0, []prefix.Key{1<<64 - 1}}}, trace.Requests)
	}
}

func TestTimestampsAndStringIDs(t *testing.T) {
	read := func(unit time.Duration, first, second string) *Trace {
		const rest = `, "input_length": 512, "output_length": 1, "hash_ids": ["9f3a"]}` + "\n"
		trace, err := ReadIn(strings.NewReader(`{"timestamp": `+first+rest+`{"timestamp": `+second+rest), 512, unit)
		require.NoError(t, err)
		require.Equal(t, trace.Requests[0].Keys, trace.Requests[1].Keys)
		return trace
	}
	require.True(t, read(time.Millisecond, "1750000000", "1750000002.5").MayBeSeconds)
	for _, trace := range []*Trace{read(time.Second, "1750000000", "1750000002.5"), read(time.Millisecond, "1750000000000", "1750000002500"),
		read(time.Second, `"2025-06-15T14:00:00+02:00"`, `"2025-06-15 12:00:02.5"`)} {
		require.Equal(t, 2.5, trace.Requests[1].At)
		require.False(t, trace.MayBeSeconds)
	}
}

// otherForms are two requests, 2.5 s apart, that share one block.
var otherForms = []string{
	`[{"timestamp": 0, "input_length": 1100, "output_length": 5, "hash_ids": [7, 8]},
	  {"timestamp": 2500, "input_length": "512", "output_length": 0, "hash_ids": [7.0]}]`,
	"{\n \"ts\": 1750000000000000, \"time_taken\": 1, \"usage\": {\"prompt_tokens\": 1100, \"completion_tokens\": 5}, \"block_hashes\": [\"0xa\", \"0xb\"]\n}\n" +
		`{"ts": 1750000002500000, "usage": {"prompt_tokens": 512, "completion_tokens": 0}, "block_hashes": ["0xa"]}`,
	",timestamp,time,input_length,output_length,hash_ids\n0,2025-06-15 12:00:00+00:00,1,1100.0,5,\"['9f', '0e1']\"\n1,2025-06-15 14:00:02.500+0200,1,512.0,0,['9f']\n",
	"\ufeffRequests, June\r\n;;\r\nTIMESTAMP;ContextTokens;Generated Tokens;Hash IDs\r\n0,5;1100;5;9f 0e1;\r\n;;;\r\n2500,5;512;0;9f\r\n",
	"ts\tinput_tokens\toutput_tokens\thash_ids\n0\t1100\t5\t[340282366920938463463374607431768211455 340282366920938463463374607431768211454]\n" +
		"input_tokens\tts\toutput_tokens\thash_ids\n512\t2500\t0\t[340282366920938463463374607431768211455]",
}

func TestOtherForms(t *testing.T) {
	for _, text := range otherForms {
		trace, err := Read(strings.NewReader(text), 512)
		require.NoError(t, err, text)
		keys := trace.Requests[0].Keys
		require.Equal(t, []Request{{0, 1100, 5, keys}, {2.5, 512, 0, keys[:1]}}, trace.Requests, text)
		require.NotEqual(t, keys[0], keys[1], text)
		require.False(t, trace.MayBeSeconds)
	}
}

func TestTraceWithoutIDs(t *testing.T) {
	trace, err := Read(strings.NewReader("time,prompt_tokens,completion_tokens\n10.25,2000,5\n11.5,2000,5"), 512)
	require.NoError(t, err)
	require.Equal(t, `CSV with "time" in milliseconds, "prompt_tokens" tokens in, "completion_tokens" tokens out, and no hash_ids, `+
		"so no two prompts share a prefix", trace.Understood)
	require.True(t, trace.MayBeSeconds)
	r := run(t, trace, nil)
	require.Zero(t, r.HitRate)
	require.InDelta(t, cost.Prefill(2000, 0, 0).Sum(), r.Prefill, 1e-9)
}

func TestAmbiguousFiles(t *testing.T) {
	const header = "timestamp,input_length,output_length,hash_ids\n"
	for text, want := range map[string]string{
		header + "45813.5,5,5\n45813.51,5,5":      "a spreadsheet's days",
		"1,2,3":                                   "neither JSON nor CSV with a header",
		"ts,time,input_length,output_length":      `line 1: both "ts" and "time" may be the timestamp`,
		header + "01/02/2024 10:00:00,5,5":        `line 2: timestamp must be a number, 0 or more, or a time with the year first`,
		header + "1.75E+12,5,5":                   "rounded by a spreadsheet",
		header + "0,1.000,5":                      "may be a fraction or thousands",
		header + "\"1,000\",1,5":                  "may be a fraction or thousands",
		header + "0,,5":                           `input_length must be a whole number from 1 to 100000000, not ""`,
		header + "0,1024,5,[1, 2]":                "put quotes around lists",
		header + "0,1536,5,[1 ... 2]":             `but has "..."`,
		header + "0,512,5,1\n1,512,5,":            "line 3: hash_ids must be given for all requests or for none",
		header + "0,5,5\n2025-06-15T12:00:00,5,5": "line 3: timestamp is in ISO 8601, but the earlier ones are in milliseconds",
		`{"timestamp": {"0": 1}}`:                 `orient="records"`,
		"[" + early + ", 1]":                      "request 2: not a JSON object",
		"[" + early + ",":                         "not closed",
		"[" + early + ",]":                        "request 2",
		"[" + early:                               "not closed",
		"[" + early + "]\n[" + early + "]":        "the file goes on",
	} {
		_, err := Read(strings.NewReader(text), 512)
		require.ErrorContains(t, err, want, text)
	}
	for _, start := range []string{`[{"a": "`, header + `"`} {
		_, err := Read(strings.NewReader(start+strings.Repeat("x", maxLine+4*sniffSize)), 512)
		require.ErrorIs(t, err, errTooLong)
	}
}

func TestPlotShowsTheSetting(t *testing.T) {
	study, err := Examine(t.Context(), sessions(20), Defaults(), policy.Routings[:2], []Part{Policies, Cache}, func(int, int) {})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "plot.svg")
	require.NoError(t, study.Plot(file, "logs/<june>.csv"))
	svg, err := os.ReadFile(file)
	require.NoError(t, err)
	for _, text := range []string{"&lt;june&gt;.csv: 20 requests at speed 1", "TTFT 30 s, TBT 100 ms", ">100k<", ">1M<", ">100.0<"} {
		require.Contains(t, string(svg), text)
	}
	require.Equal(t, 2, strings.Count(string(svg), ">objective<"))
}

func TestBadLines(t *testing.T) {
	long.Slow(t)
	for line, want := range map[string]string{
		early[:30]: "not a JSON object", "[" + early + "]": "not a JSON object", "{}": "timestamp", strings.Repeat("x", maxLine+1): "longer than",
		strings.Replace(early, "1100", "-1", 1): "input_length", strings.Replace(early, " 5,", ` "five",`, 1): "output_length",
		strings.Replace(early, "2]", "null]", 1): "hash_ids", strings.Replace(early, "1100", "5000", 1): "3 hash_ids do not fit 5000 tokens",
	} {
		_, err := Read(strings.NewReader(early+"\r\n\r\n"+line+"\n"), 512)
		require.ErrorContains(t, err, "line 3: "+want)
	}
	_, err := Read(strings.NewReader("\n"), 512)
	require.ErrorContains(t, err, "no requests")
}

func FuzzRead(f *testing.F) {
	for _, text := range append(otherForms, early+"\n"+late) {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if trace, err := Read(strings.NewReader(text), 512); err == nil {
			r := run(t, trace, nil)
			require.Equal(t, r.Requests, len(r.TTFT.sorted)+r.RejectedTTFT+r.RejectedTBT)
		}
	})
}

func run(t *testing.T, trace *Trace, change func(*Config)) Result {
	cfg := Defaults()
	if change != nil {
		change(&cfg)
	}
	r, err := Run(t.Context(), trace, cfg)
	require.NoError(t, err)
	return r
}

// sessions returns n requests, 4 a second, which grow 60 conversations at a time.
func sessions(n int) *Trace {
	t, random, open, next := &Trace{Block: 512}, rand.New(rand.NewPCG(1, 1)), make([][]prefix.Key, 60), prefix.Key(0)
	for i := range n {
		keys := &open[random.IntN(len(open))]
		if len(*keys) > 50 {
			*keys = nil
		}
		for range 1 + random.IntN(20) {
			*keys, next = append(slices.Clip(*keys), next), next+1
		}
		t.Requests = append(t.Requests, Request{float64(i) / 4, len(*keys)*512 + 10, 1 + random.IntN(600), *keys})
	}
	return t
}

func TestTimesOfTwoRequests(t *testing.T) {
	keys := []prefix.Key{1, 2}
	r := run(t, &Trace{Block: 512, Requests: []Request{{0, 1030, 100, keys}, {100, 1030, 100, keys}}}, nil)
	handover := cost.Handover(1030).Sum()
	require.InDeltaSlice(t, []float64{cost.Prefill(1030, 1024, 0).Sum() + handover, cost.Prefill(1030, 0, 0).Sum() + handover}, r.TTFT.sorted, 1e-9)
	require.InDelta(t, cost.Step(1, 1080).Sum(), r.TBT.Mean, 1e-9)
	require.Equal(t, []float64{0.5, 1}, []float64{r.HitRate, r.Effective})
}

func TestStudy(t *testing.T) {
	long.Slow(t)
	trace, cfg := sessions(600), Defaults()
	routings := []policy.Routing{policy.Conductor, policy.Local, policy.LeastLoad, policy.Random}
	s, err := Examine(t.Context(), trace, cfg, routings, Parts, func(int, int) {})
	require.NoError(t, err)
	for i := 1; i < len(routings); i++ {
		require.Less(t, s.Policies[i-1].TTFT.Mean, s.Policies[i].TTFT.Mean, routings[i])
	}
	require.Equal(t, s.Policies[0], run(t, trace, nil), "runs are deterministic")
	require.Greater(t, s.Speeds[0].Speed, 1.3*s.Speeds[2].Speed)
	require.GreaterOrEqual(t, s.Speeds[0].Effective, Attainment)
	require.Less(t, run(t, trace, func(c *Config) { c.Speed = 1.1 * s.Speeds[0].Speed }).Effective, Attainment)
	require.Len(t, s.Splits, 15)
	require.Greater(t, s.BestSplit.Effective, s.Splits[0].Effective)
	require.Equal(t, s.Cache[len(s.Cache)-1].Rate, hitRate(trace, 1e9))
	require.Less(t, s.Cache[1].Rate, s.Cache[3].Rate)
}

func TestOverloadedDecoders(t *testing.T) {
	trace, results := sessions(1500), map[policy.Rejection]Result{}
	for _, rejection := range policy.Rejections {
		results[rejection] = run(t, trace, func(c *Config) { c.Decoders, c.Policy.TBT, c.Policy.Rejection = 1, 0.04, rejection })
	}
	require.Zero(t, results[policy.Never].RejectedTBT)
	require.Positive(t, results[policy.Late].Wasted)
	require.Zero(t, results[policy.Early].Wasted+results[policy.Predictive].Wasted)
	require.Greater(t, results[policy.Predictive].Effective, results[policy.Never].Effective)
}

func TestFullDecoderCausesRejections(t *testing.T) {
	r := run(t, sessions(1500), func(c *Config) { c.Prefillers, c.Decoders, c.DecodeTokens = 30, 1, 300_000 })
	require.Positive(t, r.RejectedTTFT)
	require.Less(t, r.TTFT.Mean, 45.0, "requests wait for the decoder's memory, although the prefillers are idle")
}

func TestSlowerEnginesAreLearned(t *testing.T) {
	r := run(t, sessions(1500), func(c *Config) { c.PrefillScale = 4 })
	require.Positive(t, r.RejectedTTFT)
	require.Less(t, r.TTFT.P90, 31.0, "by the published times, four times as many would be admitted")
}
